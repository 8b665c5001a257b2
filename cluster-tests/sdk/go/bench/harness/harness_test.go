// Checks that the harness notices each way in which a system can fail a workflow.

package harness

import (
	"context"
	"errors"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// measureWith runs one workflow of three steps on each of four clients.
func measureWith(execute Execute, timeout time.Duration) (result, error) {
	o := options{pids: []int{os.Getpid()}, payload: 64, timeout: timeout}
	open := func(Setup) (Execute, func(), error) { return execute, func() {}, nil }
	return o.measure(open, Load{Steps, 3}, point{Concurrency: 4})
}

func TestCountsCorrectWorkflows(t *testing.T) {
	r, err := measureWith(func(_ context.Context, _ string, job Job) (string, error) {
		return job.expected(), nil
	}, time.Minute)
	if err != nil || r.Workflows != 4 || r.ResidentMiB == 0 {
		t.Fatalf("result %+v, error %v", r, err)
	}
}

func TestOneBadWorkflowFailsTheMeasurement(t *testing.T) {
	faults := map[string]func(context.Context, Job) (string, error){
		"skipped step":  func(_ context.Context, j Job) (string, error) { j.Steps--; return j.expected(), nil },
		"repeated step": func(_ context.Context, j Job) (string, error) { j.Steps++; return j.expected(), nil },
		"mixed up":      func(_ context.Context, j Job) (string, error) { j.Data = Step(j.Data); return j.expected(), nil },
		"failure":       func(context.Context, Job) (string, error) { return "", errors.New("failed") },
		"stuck":         func(ctx context.Context, _ Job) (string, error) { <-ctx.Done(); return "", ctx.Err() },
	}
	for name, fault := range faults {
		var calls atomic.Int32
		_, err := measureWith(func(ctx context.Context, _ string, job Job) (string, error) {
			// The warm-up makes the first four calls.
			if calls.Add(1) == 7 {
				return fault(ctx, job)
			}
			return job.expected(), nil
		}, 10*time.Millisecond)
		if err == nil || !strings.HasPrefix(err.Error(), "workflow bench-") {
			t.Errorf("%s: error %v", name, err)
		}
	}
}

func TestPayloadsHaveTheRequestedSize(t *testing.T) {
	for size := range 20 {
		if got := expand("seed", size); len(got) != size {
			t.Errorf("asked for %d bytes, got %q", size, got)
		}
	}
}
