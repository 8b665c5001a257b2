// Runs a worker and one workflow. The TEMPORAL_* variables say where the server is, and how to authenticate.
package main

import (
	"context"
	"fmt"
	"log"
	"time"

	"go.temporal.io/sdk/client"
	"go.temporal.io/sdk/contrib/envconfig"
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

func run() error {
	options, err := envconfig.LoadDefaultClientOptions()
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
	fmt.Println(greeting)
	return nil
}

func main() {
	if err := run(); err != nil {
		log.Fatal(err)
	}
}
