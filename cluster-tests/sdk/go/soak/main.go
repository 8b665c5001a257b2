// Application for the soak test: soak ADDRESS TRANSFERS. See cluster-tests/tests/soak/applications.rs.
//
// It uses the SDK's default options and retries nothing itself. Any error ends the process.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"log/slog"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"go.temporal.io/sdk/activity"
	"go.temporal.io/sdk/client"
	"go.temporal.io/sdk/contrib/envconfig"
	sdklog "go.temporal.io/sdk/log"
	"go.temporal.io/sdk/worker"
	"go.temporal.io/sdk/workflow"

	"bristlecone/sdk/bank"
)

const (
	queue         = "soak-go"
	accounts      = 4
	clients       = 3
	creditsPerRun = 25
)

var (
	// The ids and numbers of the activity attempts that have run.
	attempts sync.Map
	// Transfer N credits the amount N, so the number of transfers determines every balance.
	started, completed atomic.Int64
	isPaused           atomic.Bool
)

// Transfer returns the number of signals and updates that it has received.
func Transfer(ctx workflow.Context, amount int64) (int64, error) {
	approvals := 0
	approve := func(workflow.Context) (int, error) {
		approvals++
		return approvals, nil
	}
	if err := workflow.SetUpdateHandler(ctx, "approve", approve); err != nil {
		return 0, err
	}
	if err := workflow.Await(ctx, func() bool { return approvals > 0 }); err != nil {
		return 0, err
	}
	ctx = workflow.WithStartToCloseTimeout(ctx, 10*time.Second)
	if err := workflow.ExecuteActivity(ctx, Withdraw).Get(ctx, nil); err != nil {
		return 0, err
	}
	if err := workflow.Sleep(ctx, 500*time.Millisecond); err != nil {
		return 0, err
	}
	err := workflow.ExecuteChildWorkflow(ctx, Deposit, amount).Get(ctx, nil)
	notes := 0
	for workflow.GetSignalChannel(ctx, "note").ReceiveAsync(nil) {
		notes++
	}
	return int64(approvals + notes), err
}

func Withdraw(ctx context.Context) error {
	info := activity.GetInfo(ctx)
	if _, hasRun := attempts.LoadOrStore(fmt.Sprint(info.WorkflowExecution.ID, " ", info.Attempt), nil); hasRun {
		log.Fatalf("FAILED: attempt %d of %s ran twice", info.Attempt, info.WorkflowExecution.ID)
	}
	return nil
}

func Deposit(ctx workflow.Context, amount int64) error {
	return workflow.SignalExternalWorkflow(ctx, accountID(amount), "", "credit", amount).Get(ctx, nil)
}

func accountID(number int64) string {
	return fmt.Sprint("go-account-", number%accounts)
}

func expectedBalance(account int64) (balance int64) {
	for amount := account; amount <= started.Load(); amount += accounts {
		balance += amount
	}
	return balance
}

func check(what string, err error) {
	if err != nil {
		log.Fatalf("FAILED: %s: %v", what, err)
	}
}

func checkEqual(what string, actual, expected int64) {
	if actual != expected {
		log.Fatalf("FAILED: %s is %d, not %d", what, actual, expected)
	}
}

func runTransfer(ctx context.Context, connection client.Client, amount int64) {
	id := fmt.Sprint("go-transfer-", amount)
	run, err := connection.ExecuteWorkflow(ctx, client.StartWorkflowOptions{ID: id, TaskQueue: queue}, Transfer, amount)
	check("starting "+id, err)
	check("signaling "+id, connection.SignalWorkflow(ctx, id, "", "note", nil))
	update, err := connection.UpdateWorkflow(ctx, client.UpdateWorkflowOptions{
		WorkflowID: id, UpdateName: "approve", WaitForStage: client.WorkflowUpdateStageCompleted,
	})
	check("updating "+id, err)
	var count int64
	check("waiting for the update of "+id, update.Get(ctx, &count))
	checkEqual("the update's result in "+id, count, 1)
	check("waiting for "+id, run.Get(ctx, &count))
	checkEqual("the result of "+id, count, 2)
	completed.Add(1)
}

func checkBalances(ctx context.Context, connection client.Client) {
	for account := range int64(accounts) {
		response, err := connection.QueryWorkflow(ctx, accountID(account), "", "balance")
		check("querying "+accountID(account), err)
		var balance int64
		check("decoding a balance", response.Get(&balance))
		checkEqual("the balance of "+accountID(account), balance, expectedBalance(account))
	}
}

func startWorker(address string) client.Client {
	options, err := envconfig.LoadClientOptions(envconfig.LoadClientOptionsRequest{DisableFile: true})
	check("reading the options", err)
	options.HostPort, options.Logger = address, sdklog.NewStructuredLogger(slog.Default())
	connection, err := client.Dial(options)
	check("connecting", err)
	teller := worker.New(connection, queue, worker.Options{OnFatalError: func(err error) { check("the worker", err) }})
	teller.RegisterWorkflow(bank.Account)
	teller.RegisterWorkflow(Transfer)
	teller.RegisterWorkflow(Deposit)
	teller.RegisterActivity(Withdraw)
	check("starting the worker", teller.Start())
	return connection
}

func main() {
	log.SetFlags(log.Lmicroseconds | log.LUTC)
	ctx, connection := context.Background(), startWorker(os.Args[1])
	earlier, err := strconv.ParseInt(os.Args[2], 10, 64)
	check("reading the number of transfers", err)
	started.Store(earlier)

	var waiters, transfers sync.WaitGroup
	for account := range int64(accounts) {
		id := accountID(account)
		if earlier == 0 {
			options := client.StartWorkflowOptions{ID: id, TaskQueue: queue}
			_, err := connection.ExecuteWorkflow(ctx, options, bank.Account, int64(0), creditsPerRun)
			check("starting "+id, err)
		}
		waiters.Go(func() {
			var balance int64
			check("waiting for "+id, connection.GetWorkflow(ctx, id, "").Get(ctx, &balance))
			checkEqual("the result of "+id, balance, expectedBalance(account))
		})
	}
	for commands := bufio.NewScanner(os.Stdin); commands.Scan(); fmt.Println("reply:", started.Load()) {
		switch commands.Text() {
		case "run":
			isPaused.Store(false)
			for range clients {
				transfers.Go(func() {
					for !isPaused.Load() {
						runTransfer(ctx, connection, started.Add(1))
					}
				})
			}
		case "wait":
			for goal := completed.Load() + clients; completed.Load() < goal; {
				time.Sleep(50 * time.Millisecond)
			}
		case "pause":
			isPaused.Store(true)
			transfers.Wait()
			checkBalances(ctx, connection)
		case "close":
			for account := range int64(accounts) {
				check("closing an account", connection.SignalWorkflow(ctx, accountID(account), "", "credit", 0))
			}
			waiters.Wait()
		}
	}
}
