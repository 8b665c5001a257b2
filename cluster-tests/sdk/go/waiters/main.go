// Waits in every way that the SDK offers, with default retries: waiters ADDRESS API_KEY ENDPOINT. Once its standard
// input is closed, it lets the executions finish. Any error ends the program.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"sync"
	"time"

	"go.temporal.io/api/enums/v1"
	"go.temporal.io/sdk/client"
	"go.temporal.io/sdk/contrib/envconfig"
	"go.temporal.io/sdk/temporal"
	"go.temporal.io/sdk/worker"
	"go.temporal.io/sdk/workflow"
)

// Each is a task queue and a workflow id. The second has no worker until the end, so its updates are not accepted.
const served, unserved = "go-served", "go-unserved"

func Answer(context.Context) (int, error) { return 42, nil }

// Gate holds its updates until the signal "open", and completes with the signal "end".
func Gate(ctx workflow.Context) (int, error) {
	isOpen := false
	check(workflow.SetUpdateHandler(ctx, "enter", func(ctx workflow.Context) (int, error) {
		return 42, workflow.Await(ctx, func() bool { return isOpen })
	}))
	workflow.GetSignalChannel(ctx, "open").Receive(ctx, nil)
	isOpen = true
	workflow.GetSignalChannel(ctx, "end").Receive(ctx, nil)
	return 42, nil
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func expectAnswer(handle interface {
	Get(context.Context, any) error
}) {
	var answer int
	check(handle.Get(context.Background(), &answer))
	if answer != 42 {
		log.Panicf("wrong result %d", answer)
	}
}

func serve(connection client.Client, queue string) {
	gates := worker.New(connection, queue, worker.Options{OnFatalError: check})
	gates.RegisterWorkflow(Gate)
	gates.RegisterActivity(Answer)
	check(gates.Start())
}

func main() {
	ctx := context.Background()
	options := must(envconfig.LoadClientOptions(envconfig.LoadClientOptionsRequest{DisableFile: true}))
	options.HostPort, options.Credentials = os.Args[1], client.NewAPIKeyStaticCredentials(os.Args[2])
	connection := must(client.Dial(options))
	serve(connection, served)

	var others, results sync.WaitGroup
	for _, id := range []string{served, unserved} {
		policy := enums.WORKFLOW_ID_CONFLICT_POLICY_USE_EXISTING
		start := client.StartWorkflowOptions{ID: id, TaskQueue: id, WorkflowIDConflictPolicy: policy}
		run := must(connection.ExecuteWorkflow(ctx, start, Gate))
		results.Go(func() { expectAnswer(run) })
		stage := client.WorkflowUpdateStageCompleted
		update := client.UpdateWorkflowOptions{WorkflowID: id, UpdateName: "enter", WaitForStage: stage}
		others.Go(func() { expectAnswer(must(connection.UpdateWorkflow(ctx, update))) })
		both := client.UpdateWithStartWorkflowOptions{UpdateOptions: update}
		both.StartWorkflowOperation = connection.NewWithStartWorkflowOperation(start, Gate)
		others.Go(func() { expectAnswer(must(connection.UpdateWithStartWorkflow(ctx, both))) })
	}
	standalone := client.StartActivityOptions{ID: unserved, TaskQueue: unserved, StartToCloseTimeout: 10 * time.Second}
	activity := must(connection.ExecuteActivity(ctx, standalone, Answer))
	others.Go(func() { expectAnswer(activity) })
	operations := must(connection.NewNexusClient(client.NexusClientOptions{Endpoint: os.Args[3], Service: "none"}))
	operation := must(operations.ExecuteOperation(ctx, "none", 0, client.StartNexusOperationOptions{ID: unserved}))
	others.Go(func() {
		if err := operation.Get(ctx, nil); !errors.As(err, new(*temporal.TerminatedError)) {
			log.Panicf("the operation ended with: %v", err)
		}
	})
	fmt.Println("reply: ready")

	must(io.Copy(io.Discard, os.Stdin))
	serve(connection, unserved)
	check(operation.Terminate(ctx, client.TerminateNexusOperationOptions{}))
	signal := func(name string) {
		check(connection.SignalWorkflow(ctx, served, "", name, nil))
		check(connection.SignalWorkflow(ctx, unserved, "", name, nil))
	}
	signal("open")
	others.Wait()
	signal("end")
	results.Wait()
}
