// Load for the rolling-restart test: restarts ADDRESS.
//
// Runs workflows until its standard input is closed. Exits with an error if a workflow failed or stalled, or if any
// gRPC attempt failed, even one that the SDK then retried.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"log/slog"
	"os"
	"sync"
	"sync/atomic"
	"time"

	commonpb "go.temporal.io/api/common/v1"
	taskqueuepb "go.temporal.io/api/taskqueue/v1"
	"go.temporal.io/api/workflowservice/v1"
	"go.temporal.io/sdk/client"
	sdklog "go.temporal.io/sdk/log"
	"go.temporal.io/sdk/temporal"
	"go.temporal.io/sdk/worker"
	"go.temporal.io/sdk/workflow"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

const (
	queue = "restarts-go"
	// Each worker has its own connection, which gives the load balancer several to distribute.
	workers = 6
	steps   = 3
	// A workflow that takes longer has stalled. A lost task is not retried within this time.
	stallTime = time.Minute
)

var (
	finishing                     atomic.Bool
	attempts, completed, failures atomic.Int64
)

func Step(_ context.Context, number int) (int, error) {
	time.Sleep(100 * time.Millisecond)
	return number + 1, nil
}

func Steps(ctx workflow.Context) (int, error) {
	ctx = workflow.WithActivityOptions(ctx, workflow.ActivityOptions{
		StartToCloseTimeout: time.Hour,
		RetryPolicy:         &temporal.RetryPolicy{MaximumAttempts: 1},
		// Activities must go through polls, which a stopping node has to withdraw.
		DisableEagerExecution: true,
	})
	number := 0
	for range steps {
		if err := workflow.ExecuteActivity(ctx, Step, number).Get(ctx, &number); err != nil {
			return 0, err
		}
	}
	return number, nil
}

func fail(what string, err error) {
	failures.Add(1)
	log.Printf("Go: %s failed: %v", what, err)
}

// observe is the innermost interceptor, so it sees every attempt.
func observe(
	ctx context.Context, method string, request, reply any,
	conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption,
) error {
	attempts.Add(1)
	err := invoke(ctx, method, request, reply, conn, options...)
	if err != nil {
		fail(method, err)
	}
	return err
}

func runWorkflow(connection client.Client, id string) error {
	ctx, cancel := context.WithTimeout(context.Background(), stallTime)
	defer cancel()
	options := client.StartWorkflowOptions{ID: id, TaskQueue: queue, WorkflowTaskTimeout: 2 * stallTime}
	execution, err := connection.ExecuteWorkflow(ctx, options, Steps)
	if err != nil {
		return err
	}
	var result int
	if err := execution.Get(ctx, &result); err != nil {
		return err
	}
	if result != steps {
		return fmt.Errorf("it returned %d", result)
	}
	completed.Add(1)
	return nil
}

func runWorker(address string, number int) error {
	connection, err := client.Dial(client.Options{
		HostPort:          address,
		Identity:          fmt.Sprintf("go-%d", number),
		Logger:            sdklog.NewStructuredLogger(slog.Default()),
		ConnectionOptions: client.ConnectionOptions{DialOptions: []grpc.DialOption{grpc.WithChainUnaryInterceptor(observe)}},
	})
	if err != nil {
		return err
	}
	// The worker runs until the process ends: the other clients' workflows may need it.
	stepper := worker.New(connection, queue, worker.Options{})
	stepper.RegisterWorkflow(Steps)
	stepper.RegisterActivity(Step)
	if err := stepper.Start(); err != nil {
		return err
	}
	for count := 0; !finishing.Load(); count++ {
		id := fmt.Sprintf("go-%d-%d", number, count)
		if err := runWorkflow(connection, id); err != nil {
			fail("workflow "+id, err)
		}
	}
	return nil
}

// runPlainClient starts workflows without the SDK, and so without its retries.
func runPlainClient(address string) error {
	credentials := grpc.WithTransportCredentials(insecure.NewCredentials())
	conn, err := grpc.NewClient(address, credentials, grpc.WithUnaryInterceptor(observe))
	if err != nil {
		return err
	}
	service := workflowservice.NewWorkflowServiceClient(conn)
	for count := 0; !finishing.Load(); count++ {
		id := fmt.Sprintf("plain-%d", count)
		ctx, cancel := context.WithTimeout(context.Background(), stallTime)
		// The interceptor reports a failure.
		_, _ = service.StartWorkflowExecution(ctx, &workflowservice.StartWorkflowExecutionRequest{
			Namespace:    client.DefaultNamespace,
			WorkflowId:   id,
			RequestId:    id,
			WorkflowType: &commonpb.WorkflowType{Name: "Unpolled"},
			TaskQueue:    &taskqueuepb.TaskQueue{Name: "unpolled"},
		})
		cancel()
		time.Sleep(20 * time.Millisecond)
	}
	return nil
}

func main() {
	log.SetFlags(log.Lmicroseconds | log.LUTC)
	slog.SetLogLoggerLevel(slog.LevelWarn)
	address := os.Args[1]
	var running sync.WaitGroup
	for number := range workers {
		running.Go(func() {
			if err := runWorker(address, number); err != nil {
				fail("a worker", err)
			}
		})
	}
	running.Go(func() {
		if err := runPlainClient(address); err != nil {
			fail("the plain client", err)
		}
	})
	_, _ = io.Copy(io.Discard, os.Stdin)
	finishing.Store(true)
	running.Wait()
	fmt.Printf("Go: %d workflows, %d gRPC attempts, %d failures\n", completed.Load(), attempts.Load(), failures.Load())
	if failures.Load() > 0 {
		os.Exit(1)
	}
}
