// Application for the migration drill: migration ADDRESS NAMESPACE. See cluster-tests/migration/test_drill.py.
//
// It retries nothing itself, and any error but a query's timeout ends the process. No workflow ignores duplicates, so
// a lost or repeated message changes a balance.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.temporal.io/api/enums/v1"
	"go.temporal.io/api/serviceerror"
	"go.temporal.io/api/workflowservice/v1"
	"go.temporal.io/sdk/activity"
	"go.temporal.io/sdk/client"
	sdklog "go.temporal.io/sdk/log"
	"go.temporal.io/sdk/temporal"
	"go.temporal.io/sdk/worker"
	"go.temporal.io/sdk/workflow"
	"google.golang.org/grpc"

	"bristlecone/sdk/bank"
)

const (
	queue         = "go"
	accounts      = 3
	clients       = 2
	creditsPerRun = 6
	// A task that a killed node has lost is started again after this time.
	taskTimeout = 4 * time.Second
)

var (
	ctx        = context.Background()
	connection client.Client
	logger     = sdklog.NewStructuredLogger(slog.Default())
	// The activity attempts that have run.
	attempts sync.Map
	// Transfer N moves the amount N, so the number of transfers determines every balance.
	started   atomic.Int64
	completed [clients]atomic.Int64
	// Temporal's import restarts the count of an activity that waits for its next attempt.
	isLeaving    atomic.Bool
	isStopped    atomic.Bool
	isReleased   atomic.Bool
	infersStages atomic.Bool
	escrowToken  = make(chan []byte, 1)
	retry        = &temporal.RetryPolicy{InitialInterval: 100 * time.Millisecond}
	// When each query that timed out began and ended, in Unix milliseconds.
	timeouts []string
)

// Transfer returns the number of signals and updates that it has received.
func Transfer(ctx workflow.Context, amount int64) (int64, error) {
	approvals := int64(0)
	approve := func(workflow.Context) (int64, error) {
		approvals++
		return approvals, nil
	}
	if err := workflow.SetUpdateHandler(ctx, "approve", approve); err != nil {
		return 0, err
	}
	if err := workflow.Await(ctx, func() bool { return approvals > 0 }); err != nil {
		return 0, err
	}
	ctx = workflow.WithRetryPolicy(workflow.WithStartToCloseTimeout(ctx, taskTimeout), *retry)
	if err := workflow.ExecuteActivity(ctx, Confirm, false).Get(ctx, nil); err != nil {
		return 0, err
	}
	if err := workflow.Sleep(ctx, 200*time.Millisecond); err != nil {
		return 0, err
	}
	ctx = workflow.WithChildOptions(ctx, workflow.ChildWorkflowOptions{WorkflowTaskTimeout: taskTimeout})
	err := workflow.ExecuteChildWorkflow(ctx, Move, amount).Get(ctx, nil)
	return approvals + int64(workflow.GetSignalChannel(ctx, "note").Len()), err
}

func Move(ctx workflow.Context, amount int64) error {
	return errors.Join(credit(ctx, accountID(amount), -amount), credit(ctx, accountID(amount+1), amount))
}

// Escrow returns the result of an activity that stays open during the cutover.
func Escrow(ctx workflow.Context) (result string, err error) {
	ctx = workflow.WithRetryPolicy(workflow.WithStartToCloseTimeout(ctx, time.Hour), *retry)
	err = workflow.ExecuteActivity(ctx, Confirm, true).Get(ctx, &result)
	return result, err
}

// Loan returns the balance of its child. The drill resets it, and a run that starts the child again uses another id.
func Loan(ctx workflow.Context) (balance int64, err error) {
	ctx = workflow.WithChildOptions(ctx, workflow.ChildWorkflowOptions{
		WorkflowID: fmt.Sprint("go-collateral-", workflow.Now(ctx).UnixMilli()), WorkflowTaskTimeout: taskTimeout,
	})
	err = workflow.ExecuteChildWorkflow(ctx, bank.Account, int64(0), creditsPerRun).Get(ctx, &balance)
	return balance, err
}

// Debt has an activity with a deadline, which is retried every second during the cutover.
func Debt(ctx workflow.Context) (result string, err error) {
	ctx = workflow.WithActivityOptions(ctx, workflow.ActivityOptions{
		StartToCloseTimeout:    taskTimeout,
		ScheduleToCloseTimeout: time.Hour,
		RetryPolicy:            &temporal.RetryPolicy{BackoffCoefficient: 1},
	})
	err = workflow.ExecuteActivity(ctx, Collect).Get(ctx, &result)
	return result, err
}

// Fee is started by a schedule, and pays 1 to the ledger.
func Fee(ctx workflow.Context) error {
	id := workflow.GetInfo(ctx).WorkflowExecution.ID
	return errors.Join(credit(ctx, "go-payer", -1),
		workflow.SignalExternalWorkflow(ctx, "go-ledger", "", "pay", id).Get(ctx, nil))
}

// Ledger collects the ids of the fees, which end with their scheduled times.
func Ledger(ctx workflow.Context) error {
	fees := []string{}
	if err := workflow.SetQueryHandler(ctx, "fees", func() ([]string, error) { return fees, nil }); err != nil {
		return err
	}
	for {
		var id string
		workflow.GetSignalChannel(ctx, "pay").Receive(ctx, &id)
		fees = append(fees, id)
	}
}

// Confirm fails its first attempt, and leaves a later one to be completed with its token.
func Confirm(ctx context.Context, isEscrow bool) (string, error) {
	info := activity.GetInfo(ctx)
	recordAttempt(info)
	if info.Attempt == 1 {
		return "", errors.New("try again")
	}
	if isEscrow {
		escrowToken <- info.TaskToken
	} else {
		time.AfterFunc(200*time.Millisecond, func() { complete(info.TaskToken) })
	}
	return "", activity.ErrResultPending
}

// Collect fails until the escrow is released.
func Collect(ctx context.Context) (string, error) {
	recordAttempt(activity.GetInfo(ctx))
	if !isReleased.Load() {
		return "", errors.New("try again")
	}
	return "collected", nil
}

func recordAttempt(info activity.Info) {
	_, hasRun := attempts.LoadOrStore(fmt.Sprint(info.WorkflowExecution.ID, " ", info.Attempt), nil)
	if hasRun && !(isLeaving.Load() && info.Attempt == 1) {
		log.Fatalf("FAILED: attempt %d of %s ran twice", info.Attempt, info.WorkflowExecution.ID)
	}
}

func complete(token []byte) {
	// On any server, this is the answer to the SDK's retry of a completion whose response a crash has lost.
	var gone *serviceerror.NotFound
	if err := connection.CompleteActivity(ctx, token, "done", nil); !errors.As(err, &gone) {
		check("completing an activity", err)
	}
}

func credit(ctx workflow.Context, account string, amount int64) error {
	return workflow.SignalExternalWorkflow(ctx, account, "", "credit", amount).Get(ctx, nil)
}

func accountID(number int64) string {
	return fmt.Sprint("go-account-", number%accounts)
}

func expectedBalance(account int64) (balance int64) {
	for amount := int64(1); amount <= started.Load(); amount++ {
		if amount%accounts == account {
			balance -= amount
		} else if (amount+1)%accounts == account {
			balance += amount
		}
	}
	return balance
}

func check(what string, err error) {
	if err != nil {
		log.Fatalf("FAILED: %s: %v", what, err)
	}
}

func checkEqual[T comparable](what string, actual, expected T) {
	if actual != expected {
		log.Fatalf("FAILED: %s is %v, not %v", what, actual, expected)
	}
}

func start(id string, function any, arguments ...any) client.WorkflowRun {
	options := client.StartWorkflowOptions{ID: id, TaskQueue: queue, WorkflowTaskTimeout: taskTimeout}
	run, err := connection.ExecuteWorkflow(ctx, options, function, arguments...)
	check("starting "+id, err)
	return run
}

func query[T any](id, name string) (result T) {
	response, err := connection.QueryWorkflow(ctx, id, "", name)
	check("querying "+id, err)
	check("decoding the answer of "+id, response.Get(&result))
	return result
}

func result[T any](id string) (result T) {
	check("waiting for "+id, connection.GetWorkflow(ctx, id, "").Get(ctx, &result))
	return result
}

func runTransfer(amount int64) {
	id := start(fmt.Sprint("go-transfer-", amount), Transfer, amount).GetID()
	check("signaling "+id, connection.SignalWorkflow(ctx, id, "", "note", nil))
	update, err := connection.UpdateWorkflow(ctx, client.UpdateWorkflowOptions{
		WorkflowID: id, UpdateName: "approve", WaitForStage: client.WorkflowUpdateStageCompleted,
	})
	check("updating "+id, err)
	var count int64
	check("waiting for the update of "+id, update.Get(ctx, &count))
	checkEqual("the update's result in "+id, count, 1)
	checkEqual("the result of "+id, result[int64](id), 2)
}

// inferStage gives an update's response the stage that Temporal 1.22 omits, without which the SDK repeats the call.
func inferStage(
	ctx context.Context, method string, request, reply any,
	channel *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption,
) error {
	err := invoke(ctx, method, request, reply, channel, options...)
	response, _ := reply.(*workflowservice.UpdateWorkflowExecutionResponse)
	if response.GetOutcome() != nil && infersStages.Load() {
		response.Stage = enums.UPDATE_WORKFLOW_EXECUTION_LIFECYCLE_STAGE_COMPLETED
	}
	return err
}

// runQueries checks that the ledger never shrinks. On any server, a query times out if a crash loses its task.
func runQueries() {
	for seen := 0; !isStopped.Load(); time.Sleep(100 * time.Millisecond) {
		began := time.Now()
		response, err := connection.QueryWorkflow(ctx, "go-ledger", "", "fees")
		if _, ok := errors.AsType[*serviceerror.DeadlineExceeded](err); ok {
			timeouts = append(timeouts, fmt.Sprint(began.UnixMilli(), "-", time.Now().UnixMilli()))
			continue
		}
		check("querying the ledger", err)
		var fees []string
		check("decoding the ledger", response.Get(&fees))
		if len(fees) < seen {
			log.Fatalf("FAILED: the ledger shrank from %d fees to %d", seen, len(fees))
		}
		seen = len(fees)
	}
}

func open() {
	for account := range int64(accounts) {
		start(accountID(account), bank.Account, int64(0), creditsPerRun)
	}
	start("go-payer", bank.Account, int64(0), creditsPerRun)
	start("go-ledger", Ledger)
	start("go-escrow", Escrow)
	start("go-loan", Loan)
	start("go-debt", Debt)
	_, err := connection.ScheduleClient().Create(ctx, client.ScheduleOptions{
		ID:      "go-fees",
		Spec:    client.ScheduleSpec{Intervals: []client.ScheduleIntervalSpec{{Every: 4 * time.Second}}},
		Overlap: enums.SCHEDULE_OVERLAP_POLICY_ALLOW_ALL,
		Action: &client.ScheduleWorkflowAction{
			ID: "go-fee", Workflow: Fee, TaskQueue: queue, WorkflowTaskTimeout: taskTimeout,
		},
	})
	check("creating the schedule", err)
	escrowToken <- <-escrowToken
}

func register(registry interface{ RegisterWorkflow(any) }) {
	for _, function := range []any{bank.Account, Transfer, Move, Escrow, Loan, Debt, Fee, Ledger} {
		registry.RegisterWorkflow(function)
	}
}

func main() {
	log.SetFlags(log.Lmicroseconds | log.LUTC)
	var err error
	options := client.Options{HostPort: os.Args[1], Namespace: os.Args[2], Logger: logger}
	options.ConnectionOptions.DialOptions = []grpc.DialOption{grpc.WithChainUnaryInterceptor(inferStage)}
	connection, err = client.Dial(options)
	check("connecting", err)
	teller := worker.New(connection, queue, worker.Options{OnFatalError: func(err error) { check("the worker", err) }})
	register(teller)
	teller.RegisterActivity(Confirm)
	teller.RegisterActivity(Collect)
	check("starting the worker", teller.Start())
	replayer := worker.NewWorkflowReplayer()
	register(replayer)

	var waiters, transfers sync.WaitGroup
	for commands := bufio.NewScanner(os.Stdin); commands.Scan(); {
		words, reply := strings.Fields(commands.Text()), ""
		switch words[0] {
		case "open":
			open()
		case "watch":
			for account := range int64(accounts) {
				waiters.Go(func() {
					balance := result[int64](accountID(account))
					checkEqual("the result of "+accountID(account), balance, expectedBalance(account))
				})
			}
		case "infer_stages":
			infersStages.Store(true)
		case "run":
			transfers.Go(runQueries)
			for number := range clients {
				transfers.Go(func() {
					for !isStopped.Load() {
						runTransfer(started.Add(1))
						completed[number].Add(1)
					}
				})
			}
		case "wait":
			var waits sync.WaitGroup
			for number := range clients {
				waits.Go(func() {
					for before := completed[number].Load(); completed[number].Load() == before; {
						time.Sleep(50 * time.Millisecond)
					}
				})
			}
			waits.Wait()
		case "leave":
			isLeaving.Store(true)
		case "release":
			isReleased.Store(true)
			token := <-escrowToken
			check("heartbeating", connection.RecordActivityHeartbeat(ctx, token))
			check("releasing the escrow", connection.CompleteActivity(ctx, token, "released", nil))
			checkEqual("the escrow", result[string]("go-escrow"), "released")
			checkEqual("the debt", result[string]("go-debt"), "collected")
		case "timeouts":
			reply = strings.Join(timeouts, " ")
		case "fees":
			reply = fmt.Sprint(query[int64]("go-payer", "balance"), " ",
				strings.Join(query[[]string]("go-ledger", "fees"), " "))
		case "replay":
			run := workflow.Execution{ID: words[1], RunID: words[2]}
			check("replaying "+run.ID,
				replayer.ReplayWorkflowExecution(ctx, connection.WorkflowService(), logger, os.Args[2], run))
		case "stop":
			isStopped.Store(true)
			transfers.Wait()
			for account := range int64(accounts) {
				check("closing an account", connection.SignalWorkflow(ctx, accountID(account), "", "credit", 0))
			}
			waiters.Wait()
		default:
			log.Fatalf("FAILED: unknown command %s", words[0])
		}
		fmt.Println("reply:", reply)
	}
}
