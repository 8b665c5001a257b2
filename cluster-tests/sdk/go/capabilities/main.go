// Uses the capabilities that the Python SDK does not know or look at, on the server at BRISTLECONE_ADDRESS.
package main

import (
	"context"
	"errors"
	"log"
	"os"

	"go.temporal.io/api/enums/v1"
	"go.temporal.io/api/serviceerror"
	"go.temporal.io/api/workflowservice/v1"
	"go.temporal.io/sdk/client"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func main() {
	address := os.Getenv("BRISTLECONE_ADDRESS")
	internalErrorsAreNotRetried(address)
	fairnessIsEnabled(address)
}

func fairnessIsEnabled(address string) {
	temporal, err := client.Dial(client.Options{HostPort: address})
	if err != nil {
		log.Fatal(err)
	}
	defer temporal.Close()
	queue, err := temporal.DescribeTaskQueue(context.Background(), "any", enums.TASK_QUEUE_TYPE_ACTIVITY)
	if !queue.GetFairnessEnabled() {
		log.Fatalf("fairness is not enabled: %v", err)
	}
}

// The SDK retries INTERNAL unless the server says that it uses UNAVAILABLE for every error that may pass. No valid call
// makes the server respond with INTERNAL, so an interceptor below the SDK's retries does.
func internalErrorsAreNotRetried(address string) {
	attempts := 0
	fail := func(ctx context.Context, method string, request, reply any, connection *grpc.ClientConn,
		invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
		if method != workflowservice.WorkflowService_SignalWorkflowExecution_FullMethodName {
			return invoke(ctx, method, request, reply, connection, options...)
		}
		attempts++
		return status.Error(codes.Internal, "a bug")
	}
	connection := client.ConnectionOptions{DialOptions: []grpc.DialOption{grpc.WithChainUnaryInterceptor(fail)}}
	temporal, err := client.Dial(client.Options{HostPort: address, ConnectionOptions: connection})
	if err != nil {
		log.Fatal(err)
	}
	defer temporal.Close()
	err = temporal.SignalWorkflow(context.Background(), "any", "", "any", nil)
	if internal := new(serviceerror.Internal); !errors.As(err, &internal) || attempts != 1 {
		log.Fatalf("%d attempts ended with %v", attempts, err)
	}
}
