// Measures any server that has the Temporal API, with the Go SDK in its default configuration.
//
// Every step is an activity. A local activity would be cheaper, but its result is not durable until the workflow task
// completes. TLS and credentials come from the same TEMPORAL_* variables as for the temporal CLI.
package main

import (
	"cmp"
	"context"
	"crypto/rand"
	"flag"
	"log/slog"
	"os"
	"time"

	"go.temporal.io/sdk/client"
	"go.temporal.io/sdk/contrib/envconfig"
	sdklog "go.temporal.io/sdk/log"
	"go.temporal.io/sdk/worker"
	"go.temporal.io/sdk/workflow"

	"bristlecone/sdk/bench/harness"
)

var (
	address   = flag.String("address", "", "gRPC address of the server (default: TEMPORAL_ADDRESS, or localhost:7233)")
	namespace = flag.String("namespace", "", "namespace of the workflows (default: TEMPORAL_NAMESPACE, or default)")
	gzip      = flag.Bool("gzip", true, "compress requests, as the SDK does by default")
)

func main() {
	harness.Main("Bristlecone", true, open)
}

// open uses a new connection and task queue, so that no poll of an earlier measurement receives a task.
func open(pollers int) (harness.Execute, func(), error) {
	logger := slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelError}))
	options, err := envconfig.LoadClientOptions(envconfig.LoadClientOptionsRequest{DisableFile: true})
	if err != nil {
		return nil, nil, err
	}
	options.HostPort, options.Namespace = cmp.Or(*address, options.HostPort), cmp.Or(*namespace, options.Namespace)
	options.Logger = sdklog.NewStructuredLogger(logger)
	if !*gzip {
		options.ConnectionOptions.GrpcCompression = &client.GrpcCompressionNone{}
	}
	c, err := client.Dial(options)
	if err != nil {
		return nil, nil, err
	}
	queue := "bench-" + rand.Text()
	w := worker.New(c, queue, worker.Options{
		MaxConcurrentWorkflowTaskPollers: pollers,
		MaxConcurrentActivityTaskPollers: pollers,
	})
	w.RegisterWorkflow(Bench)
	w.RegisterActivity(Step)
	if err := w.Start(); err != nil {
		c.Close()
		return nil, nil, err
	}
	execute := func(ctx context.Context, id string, job harness.Job) (result string, err error) {
		run, err := c.ExecuteWorkflow(ctx, client.StartWorkflowOptions{ID: id, TaskQueue: queue}, Bench, job)
		if err == nil {
			err = run.Get(ctx, &result)
		}
		return result, err
	}
	return execute, func() { w.Stop(); c.Close() }, nil
}

// Bench is the workflow of all loads.
func Bench(ctx workflow.Context, job harness.Job) (string, error) {
	ctx = workflow.WithStartToCloseTimeout(ctx, time.Minute)
	if job.Kind == harness.FanOut {
		return fanOut(ctx, job)
	}
	data := job.Data
	for range job.Steps {
		if err := workflow.ExecuteActivity(ctx, Step, data).Get(ctx, &data); err != nil {
			return "", err
		}
	}
	return job.Result(data), nil
}

// Step is the activity of all loads.
func Step(data string) (string, error) {
	return harness.Step(data), nil
}

func fanOut(ctx workflow.Context, job harness.Job) (string, error) {
	futures := make([]workflow.Future, job.Steps)
	for index := range futures {
		futures[index] = workflow.ExecuteActivity(ctx, Step, job.Branch(index))
	}
	parts := make([]string, job.Steps)
	for index, future := range futures {
		if err := future.Get(ctx, &parts[index]); err != nil {
			return "", err
		}
	}
	return job.Result(parts...), nil
}
