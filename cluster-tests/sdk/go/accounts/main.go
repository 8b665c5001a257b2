// Runs the workflows of sdk/python/bank.py until its standard input is closed: accounts ADDRESS.
package main

import (
	"io"
	"log"
	"os"
	"time"

	"go.temporal.io/sdk/client"
	"go.temporal.io/sdk/worker"
	"go.temporal.io/sdk/workflow"
)

type Payment struct {
	ID     string `json:"id"`
	To     string `json:"to"`
	Amount int    `json:"amount"`
}

type Statement struct {
	Balance int      `json:"balance"`
	Debits  []string `json:"debits"`
	Credits []string `json:"credits"`
}

// Transfer keeps a payment in flight for a second.
func Transfer(ctx workflow.Context, payment Payment) error {
	check(workflow.Sleep(ctx, time.Second))
	return workflow.SignalExternalWorkflow(ctx, payment.To, "", "deposit", payment).Get(ctx, nil)
}

// Account ignores no duplicates, so a lost or repeated message changes the total.
func Account(ctx workflow.Context) (Statement, error) {
	statement, inFlight, isFrozen := Statement{1000, []string{}, []string{}}, 0, false
	transfer := func(ctx workflow.Context, payment Payment) error {
		if isFrozen {
			return nil
		}
		statement.Balance -= payment.Amount
		statement.Debits = append(statement.Debits, payment.ID)
		inFlight++
		err := workflow.ExecuteChildWorkflow(workflow.WithWorkflowID(ctx, payment.ID), Transfer, payment).Get(ctx, nil)
		inFlight--
		return err
	}
	check(workflow.SetUpdateHandler(ctx, "transfer", transfer))
	check(workflow.SetUpdateHandler(ctx, "freeze", func(ctx workflow.Context) error {
		isFrozen = true
		return workflow.Await(ctx, func() bool { return inFlight == 0 })
	}))
	selector, isClosed := workflow.NewSelector(ctx), false
	on := func(signal string, handle func(Payment)) {
		selector.AddReceive(workflow.GetSignalChannel(ctx, signal), func(channel workflow.ReceiveChannel, _ bool) {
			var payment Payment
			channel.Receive(ctx, &payment)
			handle(payment)
		})
	}
	on("pay", func(payment Payment) {
		workflow.Go(ctx, func(ctx workflow.Context) { check(transfer(ctx, payment)) })
	})
	on("deposit", func(payment Payment) {
		statement.Balance += payment.Amount
		statement.Credits = append(statement.Credits, payment.ID)
	})
	on("close", func(Payment) { isClosed = true })
	for !isClosed || selector.HasPending() {
		selector.Select(ctx)
	}
	return statement, nil
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func main() {
	connection, err := client.Dial(client.Options{HostPort: os.Args[1]})
	check(err)
	accounts := worker.New(connection, "bank-go", worker.Options{})
	accounts.RegisterWorkflow(Account)
	accounts.RegisterWorkflow(Transfer)
	check(accounts.Start())
	_, err = io.Copy(io.Discard, os.Stdin)
	check(err)
}
