// Summarizes a measurement, and prints it as a row of a table or as JSON.

package harness

import (
	"encoding/json"
	"fmt"
	"log"
	"math"
	"os"
	"strconv"
	"time"
)

const rowFormat = "%-13s %6v %7v %7v %5v %9v %8v %8v %8v %9v %9v %8v %8v %7v\n"

// point identifies a measurement.
type point struct {
	System      string `json:"system"`
	Load        string `json:"load"`
	Concurrency int    `json:"concurrency"`
	Setup
	Payload int `json:"payload"`
}

// result holds the figures of a measurement. CPU times, switches and writes are per workflow.
type result struct {
	point
	Workflows int     `json:"workflows"`
	PerSecond float64 `json:"per_second"`
	P50       float64 `json:"p50_ms"`
	P99       float64 `json:"p99_ms"`
	Max       float64 `json:"max_ms"`
	// Of this process, which holds the clients and the worker.
	ClientCPU float64 `json:"client_cpu_ms"`
	// Absent without -server-pids.
	*serverCost
}

type serverCost struct {
	ServerCPU   float64 `json:"server_cpu_ms"`
	Switches    float64 `json:"context_switches"`
	WrittenKiB  float64 `json:"written_kib"`
	ResidentMiB float64 `json:"resident_mib"`
}

// summarize expects at least one latency, and sorted ones.
func summarize(point point, latencies []time.Duration, before, after usage) result {
	count := float64(len(latencies))
	percentile := func(share float64) float64 { return round(millis(latencies[int(math.Ceil(share*count))-1])) }
	r := result{
		point:     point,
		Workflows: len(latencies),
		PerSecond: round(count / after.at.Sub(before.at).Seconds()),
		P50:       percentile(0.5),
		P99:       percentile(0.99),
		Max:       percentile(1),
		ClientCPU: round(millis(after.clientCPU-before.clientCPU) / count),
	}
	if after.processes == 0 {
		return r
	}
	var switches int64
	for thread, total := range after.switches {
		switches += total - before.switches[thread]
	}
	r.serverCost = &serverCost{
		ServerCPU:   round(millis(after.serverCPU-before.serverCPU) / count),
		Switches:    round(float64(switches) / count),
		WrittenKiB:  round(float64(after.written-before.written) / 1024 / count),
		ResidentMiB: round(float64(after.residentKiB) / 1024),
	}
	return r
}

func printHeading() {
	fmt.Printf(rowFormat, "load", "conc.", "pollers", "workers", "nodes", "workflows", "per s", "p50 ms", "p99 ms",
		"client ms", "server ms", "switches", "disk KiB", "RSS MiB")
}

func (r result) print(asJSON bool) {
	if asJSON {
		if err := json.NewEncoder(os.Stdout).Encode(r); err != nil {
			log.Fatalf("printing the result failed: %v", err)
		}
		return
	}
	pollers, server := "-", []any{"-", "-", "-", "-"}
	if r.Pollers > 0 {
		pollers = strconv.Itoa(r.Pollers)
	}
	if r.serverCost != nil {
		server = []any{r.ServerCPU, r.Switches, r.WrittenKiB, r.ResidentMiB}
	}
	row := []any{r.Load, r.Concurrency, pollers, r.Workers, r.Nodes, r.Workflows, r.PerSecond, r.P50, r.P99, r.ClientCPU}
	fmt.Printf(rowFormat, append(row, server...)...)
}

func millis(duration time.Duration) float64 {
	return duration.Seconds() * 1000
}

// round keeps three significant digits, which is more than two runs have in common.
func round(value float64) float64 {
	rounded, _ := strconv.ParseFloat(strconv.FormatFloat(value, 'g', 3, 64), 64)
	return rounded
}
