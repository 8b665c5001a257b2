// The workloads, and the results that they must return.

package harness

import (
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
)

// Kind is the shape of a workflow.
type Kind string

const (
	// Noop returns without taking a step.
	Noop Kind = "noop"
	// Steps takes sequential steps of the cheapest kind that the system makes durable one by one.
	Steps Kind = "steps"
	// Calls takes sequential steps that the server dispatches to a worker.
	Calls Kind = "calls"
	// FanOut takes parallel steps that the server dispatches to a worker.
	FanOut Kind = "fan-out"
)

// Job is the input of one workflow.
type Job struct {
	Kind  Kind
	Steps int
	Data  string
}

// Load is a kind of workflow with its number of steps, written as "noop" or "steps:10".
type Load struct {
	Kind  Kind
	Steps int
}

func (l Load) String() string {
	if l.Kind == Noop {
		return string(Noop)
	}
	return fmt.Sprintf("%s:%d", l.Kind, l.Steps)
}

// Step is the work of one step. Its result has the length of its input and looks random, so storage cannot save
// space by finding one payload in another.
func Step(data string) string {
	return expand(data, len(data))
}

// Branch returns the input of one step of a fan-out.
func (j Job) Branch(index int) string {
	return expand(strconv.Itoa(index)+j.Data, len(j.Data))
}

// Result returns a workflow's result, given that of its last step, or those of all branches in order.
func (j Job) Result(parts ...string) string {
	return expand("result"+strings.Join(parts, ""), len(j.Data))
}

// expected computes the result without a server. It changes if a step is skipped, applied twice or mixed up.
func (j Job) expected() string {
	if j.Kind == FanOut {
		parts := make([]string, j.Steps)
		for index := range parts {
			parts[index] = Step(j.Branch(index))
		}
		return j.Result(parts...)
	}
	data := j.Data
	for range j.Steps {
		data = Step(data)
	}
	return j.Result(data)
}

// expand returns size characters of Base64 that depend on all of seed.
func expand(seed string, size int) string {
	random := make([]byte, base64.RawURLEncoding.DecodedLen(size)+1)
	_, _ = rand.NewChaCha8(sha256.Sum256([]byte(seed))).Read(random) // Never fails.
	return base64.RawURLEncoding.EncodeToString(random)[:size]
}

func parseLoad(text string) (Load, error) {
	if Kind(text) == Noop {
		return Load{Kind: Noop}, nil
	}
	name, count, _ := strings.Cut(text, ":")
	steps, err := strconv.Atoi(count)
	if kind := Kind(name); err == nil && steps > 0 && (kind == Steps || kind == Calls || kind == FanOut) {
		return Load{kind, steps}, nil
	}
	return Load{}, fmt.Errorf("%q is not noop, steps:N, calls:N or fan-out:N", text)
}
