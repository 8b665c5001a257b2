// Checks that a worker still takes new workflows after a burst of sticky tasks, on the cluster at BRISTLECONE_ADDRESS.
//
// The SDK sends every free poller to its sticky queue while the last backlog hint that it saw was positive. If that
// hint is stale, no poller is left for new workflows until a poll expires.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"go.temporal.io/api/enums/v1"
	"go.temporal.io/api/workflowservice/v1"
	"go.temporal.io/sdk/client"
	sdklog "go.temporal.io/sdk/log"
	"go.temporal.io/sdk/worker"
	"go.temporal.io/sdk/workflow"
	"google.golang.org/grpc"
)

const (
	// Must stay below the 55 s poll timeout, which is how long a stall lasts.
	stallTimeout = 30 * time.Second
	// How long sticky tasks are kept waiting, so that the server reports them as a backlog.
	backlogAge = 500 * time.Millisecond
	// How long the response with the first positive hint is delayed, so that the others overtake it.
	hintDelay = time.Second
)

type scenario struct {
	pollers, workflows int
	autoscaling        bool
	// Forces a backlog and a stale hint, which otherwise depend on timing.
	staleHint bool
}

// interference delays a worker's sticky polls and one response, as a busy worker or a slow network would.
type interference struct {
	enabled bool
	// Sticky polls wait while this is locked.
	gate    sync.RWMutex
	sawHint atomic.Bool
}

func (i *interference) intercept(
	ctx context.Context, method string, request, response any,
	conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption,
) error {
	poll, _ := request.(*workflowservice.PollWorkflowTaskQueueRequest)
	if !i.enabled || poll.GetTaskQueue().GetKind() != enums.TASK_QUEUE_KIND_STICKY {
		return invoke(ctx, method, request, response, conn, options...)
	}
	i.gate.RLock()
	i.gate.RUnlock()
	err := invoke(ctx, method, request, response, conn, options...)
	if response.(*workflowservice.PollWorkflowTaskQueueResponse).GetBacklogCountHint() > 0 && !i.sawHint.Swap(true) {
		time.Sleep(hintDelay)
	}
	return err
}

// barrier is an activity whose executions all end at the same moment.
type barrier struct {
	arrived chan struct{}
	release chan struct{}
}

func (b *barrier) Wait(context.Context) error {
	b.arrived <- struct{}{}
	<-b.release
	return nil
}

func Burst(ctx workflow.Context) error {
	ctx = workflow.WithActivityOptions(ctx, workflow.ActivityOptions{StartToCloseTimeout: time.Minute})
	return workflow.ExecuteActivity(ctx, "Wait").Get(ctx, nil)
}

// Single completes in its first task. A sticky task's response would replace the stale hint.
func Single(workflow.Context) error {
	return nil
}

func (s scenario) run(queue string) error {
	network := &interference{enabled: s.staleHint}
	connection, err := client.Dial(client.Options{
		HostPort: os.Getenv("BRISTLECONE_ADDRESS"),
		Logger:   sdklog.NewStructuredLogger(slog.New(slog.DiscardHandler)),
		ConnectionOptions: client.ConnectionOptions{
			DialOptions: []grpc.DialOption{grpc.WithChainUnaryInterceptor(network.intercept)},
		},
	})
	if err != nil {
		return err
	}
	defer connection.Close()

	// A long timeout, so that an unpolled sticky task fails the test instead of moving to the normal queue.
	options := worker.Options{StickyScheduleToStartTimeout: 2 * stallTimeout}
	if s.autoscaling {
		options.WorkflowTaskPollerBehavior = worker.NewPollerBehaviorAutoscaling(
			worker.PollerBehaviorAutoscalingOptions{InitialNumberOfPollers: s.pollers / 2})
	} else {
		options.MaxConcurrentWorkflowTaskPollers = s.pollers
	}
	activity := &barrier{arrived: make(chan struct{}, s.workflows), release: make(chan struct{})}
	running := worker.New(connection, queue, options)
	running.RegisterWorkflow(Burst)
	running.RegisterWorkflow(Single)
	running.RegisterActivity(activity)
	if err := running.Start(); err != nil {
		return err
	}
	defer running.Stop()

	if err := s.burst(connection, queue, activity, network); err != nil {
		return fmt.Errorf("the burst: %w", err)
	}
	// With a stale hint, each of these moves one more poller to the sticky queue.
	for number := range s.pollers {
		if err := single(connection, queue); err != nil {
			return fmt.Errorf("workflow %d after the burst: %w", number+1, err)
		}
	}
	return nil
}

func (s scenario) burst(connection client.Client, queue string, activity *barrier, network *interference) error {
	ctx, cancel := context.WithTimeout(context.Background(), stallTimeout)
	defer cancel()
	var runs []client.WorkflowRun
	for range s.workflows {
		run, err := connection.ExecuteWorkflow(ctx, client.StartWorkflowOptions{TaskQueue: queue}, Burst)
		if err != nil {
			return err
		}
		runs = append(runs, run)
	}
	for range s.workflows {
		select {
		case <-activity.arrived:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	network.gate.Lock()
	time.AfterFunc(backlogAge, network.gate.Unlock)
	close(activity.release)
	for _, run := range runs {
		if err := run.Get(ctx, nil); err != nil {
			return err
		}
	}
	return nil
}

func single(connection client.Client, queue string) error {
	ctx, cancel := context.WithTimeout(context.Background(), stallTimeout)
	defer cancel()
	run, err := connection.ExecuteWorkflow(ctx, client.StartWorkflowOptions{TaskQueue: queue}, Single)
	if err != nil {
		return err
	}
	return run.Get(ctx, nil)
}

func main() {
	var scenarios []scenario
	for _, staleHint := range []bool{false, true} {
		scenarios = append(scenarios,
			scenario{pollers: 2, workflows: 12, staleHint: staleHint},
			scenario{pollers: 8, workflows: 12, staleHint: staleHint},
			scenario{pollers: 16, workflows: 32, staleHint: staleHint},
			scenario{pollers: 8, workflows: 32, staleHint: staleHint, autoscaling: true},
		)
	}
	failures := make([]error, len(scenarios))
	var all sync.WaitGroup
	for number, s := range scenarios {
		all.Go(func() {
			if err := s.run(fmt.Sprintf("bursts-%d-%d", os.Getpid(), number)); err != nil {
				failures[number] = fmt.Errorf("%+v: %w", s, err)
			}
		})
	}
	all.Wait()
	if err := errors.Join(failures...); err != nil {
		log.Fatal(err)
	}
	fmt.Printf("no worker stalled in %d bursts\n", len(scenarios))
}
