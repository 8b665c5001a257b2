// Package bank has what the applications of the soak test and the migration drill share.
package bank

import "go.temporal.io/sdk/workflow"

// Account adds up its credits, and continues as new after creditsPerRun of them. A credit of 0 closes it.
func Account(ctx workflow.Context, balance int64, creditsPerRun int) (int64, error) {
	if err := workflow.SetQueryHandler(ctx, "balance", func() (int64, error) { return balance, nil }); err != nil {
		return 0, err
	}
	credits := workflow.GetSignalChannel(ctx, "credit")
	for count := 0; count < creditsPerRun || credits.Len() > 0; count++ {
		var amount int64
		if credits.Receive(ctx, &amount); amount == 0 {
			return balance, nil
		}
		balance += amount
	}
	return 0, workflow.NewContinueAsNewError(ctx, Account, balance, creditsPerRun)
}
