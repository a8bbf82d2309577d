package main

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"text/tabwriter"
)

// metric is a measured quantity, shown as one row of the table.
type metric struct {
	name     string
	decimals int
	// moreIsBetter is true if a higher value is the better one.
	moreIsBetter bool
}

var (
	liveCPU        = &metric{"fleet: CPU s per 1,000 heartbeats", 4, false}
	liveMemory     = &metric{"fleet: memory per instance and its connection, KiB", 1, false}
	liveNode       = &metric{"fleet: resident memory of a whole node, MiB", 1, false}
	aloneCPU       = &metric{"a write that comes alone: CPU ms", 2, false}
	aloneTime      = &metric{"a write that comes alone: time to the response, p50, ms", 2, false}
	rolloutCPU     = &metric{"rollout to 1,000 watchers: CPU ms per change", 2, false}
	rolloutDelay   = &metric{"rollout: delay of an event, p99, ms", 0, false}
	idleCPU        = &metric{"three idle nodes: CPU, cores", 4, false}
	emptyMemory    = &metric{"empty node: resident memory, MiB", 1, false}
	instanceMemory = &metric{"memory per instance and node, of 100,000, bytes", 0, false}
	outage         = &metric{"leader killed: time without a write, p50, s", 3, false}
	registerCPU    = &metric{"register, 64 writers: CPU s per 1,000", 4, false}
	registerRate   = &metric{"register, 64 writers: per second", 0, true}
	registerOne    = &metric{"register, one writer: per second", 0, true}
	heartbeatCPU   = &metric{"heartbeat, 64 connections: CPU s per 1,000", 4, false}
	listCPU        = &metric{"list of 100, 64 connections: CPU s per 1,000", 4, false}
	changeTime     = &metric{"change to 200 watchers: time to the last, p50, ms", 2, false}
	changeCPU      = &metric{"change to 200 watchers: CPU ms per change", 2, false}
	restart        = &metric{"restart of a follower until it has listed 100,000, s", 2, false}
)

// rows are the metrics in their order in the table.
var rows = []*metric{liveCPU, liveMemory, liveNode, aloneCPU, aloneTime, idleCPU,
	rolloutCPU, rolloutDelay, emptyMemory, instanceMemory, outage, registerCPU, registerRate, registerOne,
	heartbeatCPU, listCPU, changeTime, changeCPU, restart}

const notes = `
- To peers, to floor, to before: how many times better the first column is than the better of etcd and
  ZooKeeper, than three responders in C with one thread and no parser, and than --before.
- Secured: Roster with TLS and tokens. The others have neither.
- Fleet: each instance has its own connection and sends a heartbeat every 3 s. Memory per instance is the
  growth of the resident memory of all three nodes.
- Lone writes and rollout: 100 registrations per second, to each node in turn. The floor syncs a lone
  write on all nodes, and in etcd it is a key without a lease. Idle nodes have these instances.
- Lists of 100 are linearizable. A restarted follower lists its own state.
- CPU: user and system time of all three nodes, without the load generator. Nothing is subtracted.
- Memory per instance and node: growth of the resident memory; for ZooKeeper, growth of the heap
  after a full collection.
- ZooKeeper's clients send heartbeats by themselves. A list is a sync and a read of each instance. A
  watcher has a change when it has read the new list of IDs.
`

// timesBetter returns how many times better a value is than another.
func (m *metric) timesBetter(value, other float64) float64 {
	if m.moreIsBetter {
		return value / other
	}
	return other / value
}

func (m *metric) show(value float64) string { return fmt.Sprintf("%.*f", m.decimals, value) }

// ratio returns how many times better the first column's result is than the best result among the named columns.
func (m *metric) ratio(columns []column, names ...string) string {
	var ratios []float64
	value, measured := columns[0].results[m]
	for _, one := range columns {
		if other, found := one.results[m]; measured && found && slices.Contains(names, one.name) {
			ratios = append(ratios, m.timesBetter(value, other))
		}
	}
	if ratios == nil {
		return "-"
	}
	return fmt.Sprintf("%.2f", slices.Min(ratios))
}

// row returns the cells of this metric's row, or nil if no system has the metric.
func (m *metric) row(columns []column) []string {
	cells := []string{m.name, m.ratio(columns, "etcd", "ZooKeeper"), m.ratio(columns, "floor"),
		m.ratio(columns, "before")}
	found := false
	for _, one := range columns {
		cell := "-"
		if value, measured := one.results[m]; measured {
			cell, found = m.show(value), true
		}
		cells = append(cells, cell)
	}
	if !found {
		return nil
	}
	return cells
}

// printTable prints the results as a table in Markdown.
func printTable(columns []column) {
	header := []string{"", "to peers", "to floor", "to before"}
	for _, one := range columns {
		header = append(header, one.name)
	}
	table := [][]string{header, strings.Split(strings.Repeat("-", len(header)), "")}
	for _, one := range rows {
		if cells := one.row(columns); cells != nil {
			table = append(table, cells)
		}
	}
	aligned := tabwriter.NewWriter(os.Stdout, 0, 0, 1, ' ', 0)
	for _, row := range table {
		fmt.Fprintln(aligned, "| "+strings.Join(row, "\t| ")+"\t|")
	}
	aligned.Flush()
	fmt.Print(notes)
}
