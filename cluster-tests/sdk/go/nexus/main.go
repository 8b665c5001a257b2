// The caller in the Nexus failover test: nexus ADDRESS...
//
// Runs one worker per node until its standard input is closed. The handler is sdk/python/nexus_handler.py.
package main

import (
	"errors"
	"fmt"
	"io"
	"log"
	"log/slog"
	"os"
	"time"

	"go.temporal.io/sdk/client"
	sdklog "go.temporal.io/sdk/log"
	"go.temporal.io/sdk/temporal"
	"go.temporal.io/sdk/worker"
	"go.temporal.io/sdk/workflow"
)

const queue = "nexus-caller"

// Order calls a synchronous, an asynchronous and a failing operation at once, and returns their outcomes.
func Order(ctx workflow.Context, id string) ([]string, error) {
	shop := workflow.NewNexusClient("warehouse", "Warehouse")
	var calls []workflow.NexusOperationFuture
	for _, operation := range []string{"quote", "ship", "refund"} {
		calls = append(calls, shop.ExecuteOperation(ctx, operation, id, workflow.NexusOperationOptions{}))
	}
	outcomes := make([]string, len(calls))
	for index, call := range calls {
		var declined *temporal.ApplicationError
		if err := call.Get(ctx, &outcomes[index]); errors.As(err, &declined) {
			outcomes[index] = declined.Message()
		} else if err != nil {
			return nil, err
		}
	}
	return outcomes, nil
}

func main() {
	slog.SetLogLoggerLevel(slog.LevelError)
	for _, address := range os.Args[1:] {
		connection, err := client.Dial(client.Options{
			HostPort: address,
			Logger:   sdklog.NewStructuredLogger(slog.Default()),
			// A stall can exceed the default of 5 s.
			ConnectionOptions: client.ConnectionOptions{GetSystemInfoTimeout: time.Minute},
		})
		if err != nil {
			log.Fatal(err)
		}
		caller := worker.New(connection, queue, worker.Options{StickyScheduleToStartTimeout: time.Second})
		caller.RegisterWorkflow(Order)
		if err := caller.Start(); err != nil {
			log.Fatal(err)
		}
	}
	fmt.Println("reply: ready")
	_, _ = io.Copy(io.Discard, os.Stdin)
}
