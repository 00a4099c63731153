package main

import (
	"context"
	"fmt"
	"strings"
)

// arguments returns those of a `dipperctl` command for this store.
func (s *store) arguments(command string) []string {
	return append([]string{command, "--endpoints=" + strings.Join(s.urls(), ",")}, s.tlsFlags("--")...)
}

// argumentsTo returns the arguments of `dipperctl follow` or `move` from this store to one with the same CA.
func (s *store) argumentsTo(command string, destination *store) []string {
	return append(append(s.arguments(command), s.tlsFlags("--dest-")...), strings.Join(destination.urls(), ","))
}

func (s *store) tlsFlags(prefix string) []string {
	return []string{
		prefix + "cacert=" + s.ca.path("ca.crt"),
		prefix + "cert=" + s.ca.path("client.crt"),
		prefix + "key=" + s.ca.path("client.key"),
	}
}

// dipperctl runs that of this store, which must be Dipper, and prints its output.
func (s *store) dipperctl(ctx context.Context, arguments []string) error {
	output, err := runForOutput(ctx, s.restorer, arguments)
	for line := range strings.Lines(output) {
		fmt.Print("      ", line)
	}
	return err
}
