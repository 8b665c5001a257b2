// Smoke test for the Go SDK: runs one workflow with one activity on the cluster at BRISTLECONE_ADDRESS.
// It uses TLS and credentials if the TEMPORAL_* variables name them.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log"
	"os"
	"time"

	"go.temporal.io/sdk/client"
	"go.temporal.io/sdk/worker"
	"go.temporal.io/sdk/workflow"
)

func Greet(_ context.Context, name string) (string, error) {
	return "Hello, " + name + "!", nil
}

func Greeting(ctx workflow.Context, name string) (string, error) {
	ctx = workflow.WithActivityOptions(ctx, workflow.ActivityOptions{StartToCloseTimeout: time.Minute})
	var greeting string
	err := workflow.ExecuteActivity(ctx, Greet, name).Get(ctx, &greeting)
	return greeting, err
}

func clientOptions() (client.Options, error) {
	options := client.Options{HostPort: os.Getenv("BRISTLECONE_ADDRESS")}
	caPath := os.Getenv("TEMPORAL_TLS_SERVER_CA_CERT_PATH")
	if caPath == "" {
		return options, nil
	}
	ca, err := os.ReadFile(caPath)
	if err != nil {
		return options, err
	}
	options.ConnectionOptions.TLS = &tls.Config{RootCAs: x509.NewCertPool()}
	options.ConnectionOptions.TLS.RootCAs.AppendCertsFromPEM(ca)
	if key := os.Getenv("TEMPORAL_API_KEY"); key != "" {
		options.Credentials = client.NewAPIKeyStaticCredentials(key)
		return options, nil
	}
	pair, err := tls.LoadX509KeyPair(os.Getenv("TEMPORAL_TLS_CLIENT_CERT_PATH"), os.Getenv("TEMPORAL_TLS_CLIENT_KEY_PATH"))
	options.Credentials = client.NewMTLSCredentials(pair)
	return options, err
}

func run() error {
	options, err := clientOptions()
	if err != nil {
		return err
	}
	connection, err := client.Dial(options)
	if err != nil {
		return err
	}
	defer connection.Close()

	const queue = "hello-go"
	greeter := worker.New(connection, queue, worker.Options{})
	greeter.RegisterWorkflow(Greeting)
	greeter.RegisterActivity(Greet)
	if err := greeter.Start(); err != nil {
		return err
	}
	defer greeter.Stop()

	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	execution, err := connection.ExecuteWorkflow(ctx, client.StartWorkflowOptions{TaskQueue: queue}, Greeting, "Go")
	if err != nil {
		return err
	}
	var greeting string
	if err := execution.Get(ctx, &greeting); err != nil {
		return err
	}
	if greeting != "Hello, Go!" {
		return fmt.Errorf("the workflow returned %q", greeting)
	}
	fmt.Println(greeting)
	return nil
}

func main() {
	if err := run(); err != nil {
		log.Fatal(err)
	}
}
