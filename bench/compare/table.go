package main

import (
	"fmt"
	"os"
	"strings"
	"text/tabwriter"
)

// figure is a row of the table.
type figure struct {
	name     string
	decimals int
	// moreIsBetter is true if a higher value is the better one.
	moreIsBetter bool
}

var (
	idleCPU        = &figure{"three idle nodes: CPU, cores", 4, false}
	emptyMemory    = &figure{"empty node: resident memory, MiB", 1, false}
	instanceMemory = &figure{"memory per instance and node, of 100,000, bytes", 0, false}
	outage         = &figure{"leader killed: time without a write, p50, s", 3, false}
	registerCPU    = &figure{"register, 64 writers: CPU s per 1,000", 4, false}
	registerRate   = &figure{"register, 64 writers: per second", 0, true}
	registerOne    = &figure{"register, one writer: per second", 0, true}
	heartbeatCPU   = &figure{"heartbeat, 64 connections: CPU s per 1,000", 4, false}
	listCPU        = &figure{"list of 100, 64 connections: CPU s per 1,000", 4, false}
	changeTime     = &figure{"change to 200 watchers: time to the last, p50, ms", 2, false}
	changeCPU      = &figure{"change to 200 watchers: CPU ms per change", 2, false}
	restart        = &figure{"restart of a follower until it has listed 100,000, s", 2, false}
)

// rows are the figures in their order in the table.
var rows = []*figure{idleCPU, emptyMemory, instanceMemory, outage, registerCPU, registerRate,
	registerOne, heartbeatCPU, listCPU, changeTime, changeCPU, restart}

const notes = `
- Ratio: how many times better %s is than the best other column.
- Lists of 100 are linearizable. A restarted follower lists its own state.
- CPU: user and system time of all three nodes, without the load generator.
- Memory per instance: growth of the resident memory; for ZooKeeper, growth of the heap after a full
  collection.
- ZooKeeper's clients send heartbeats by themselves. A list is a sync and a read of each instance. A
  watcher has a change when it has read the new list of IDs.
`

// timesBetter returns how many times better a value is than another.
func (f *figure) timesBetter(value, other float64) float64 {
	if f.moreIsBetter {
		return value / other
	}
	return other / value
}

func (f *figure) show(value float64) string { return fmt.Sprintf("%.*f", f.decimals, value) }

// row returns the cells of this figure's row. Each column is one measured system. The cell "ratio"
// compares the first system with the best other one.
func (f *figure) row(columns []column) []string {
	best, values := 0.0, []string{}
	for i, one := range columns {
		value, measured := one.figures[f]
		if !measured {
			values = append(values, "-")
			continue
		}
		values = append(values, f.show(value))
		if i > 0 && (best == 0 || f.timesBetter(value, best) > 1) {
			best = value
		}
	}
	ratio := "-"
	value, measured := columns[0].figures[f]
	if measured && best > 0 {
		ratio = fmt.Sprintf("%.2f", f.timesBetter(value, best))
	}
	return append([]string{f.name, ratio}, values...)
}

// printTable prints the results as a table in Markdown.
func printTable(columns []column) {
	header := []string{"", "ratio"}
	for _, one := range columns {
		header = append(header, one.name)
	}
	table := [][]string{header, strings.Split(strings.Repeat("-", len(header)), "")}
	for _, one := range rows {
		table = append(table, one.row(columns))
	}
	aligned := tabwriter.NewWriter(os.Stdout, 0, 0, 1, ' ', 0)
	for _, row := range table {
		fmt.Fprintln(aligned, "| "+strings.Join(row, "\t| ")+"\t|")
	}
	aligned.Flush()
	fmt.Printf(notes, columns[0].name)
}
