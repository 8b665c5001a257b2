// Worker for the fault tests' load: load ADDRESS QUEUE. Exits when its standard input is closed.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"log/slog"
	"os"
	"time"

	"go.temporal.io/sdk/client"
	"go.temporal.io/sdk/contrib/envconfig"
	sdklog "go.temporal.io/sdk/log"
	"go.temporal.io/sdk/worker"
	"go.temporal.io/sdk/workflow"
)

func Double(_ context.Context, number int) (int, error) {
	return number * 2, nil
}

// Doubles receives the expected count of numbers by signal, and doubles each in an activity.
func Doubles(ctx workflow.Context, expected int) ([]int, error) {
	ctx = workflow.WithStartToCloseTimeout(ctx, 5*time.Second)
	numbers := make([]int, expected)
	for next := range numbers {
		workflow.GetSignalChannel(ctx, "add").Receive(ctx, &numbers[next])
		if err := workflow.ExecuteActivity(ctx, Double, numbers[next]).Get(ctx, &numbers[next]); err != nil {
			return nil, err
		}
		if err := workflow.Sleep(ctx, 20*time.Millisecond); err != nil {
			return nil, err
		}
	}
	return numbers, nil
}

func run(address, queue string) error {
	options, err := envconfig.LoadClientOptions(envconfig.LoadClientOptionsRequest{DisableFile: true})
	if err != nil {
		return err
	}
	options.HostPort, options.Logger = address, sdklog.NewStructuredLogger(slog.Default())
	connection, err := client.Dial(options)
	if err != nil {
		return err
	}
	// A replay mismatch must fail the workflow, and thereby the test.
	doubler := worker.New(connection, queue, worker.Options{WorkflowPanicPolicy: worker.FailWorkflow})
	doubler.RegisterWorkflow(Doubles)
	doubler.RegisterActivity(Double)
	if err := doubler.Start(); err != nil {
		return err
	}
	defer doubler.Stop()
	fmt.Println("reply: ready")
	_, err = io.Copy(io.Discard, os.Stdin)
	return err
}

func main() {
	if err := run(os.Args[1], os.Args[2]); err != nil {
		log.Fatal(err)
	}
}
