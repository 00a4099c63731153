package main

import (
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"
)

// The health checks wait long, because the test shares its CPUs with all the servers.
const balancerConfig = `
global
    stats socket %s level admin
    maxconn 1000
listen api
    bind 127.0.0.1:%d
    mode tcp
    balance roundrobin
    timeout connect 10s
    timeout client 1h
    timeout server 1h
    timeout check 30s
    option httpchk GET /readyz
    default-server check check-ssl verify none
`

// balancer is an HAProxy that forwards TCP connections to the API servers.
type balancer struct {
	process *process
	socket  string
}

// apiServer is one of the API servers behind the balancer.
type apiServer struct {
	name    string
	port    int
	process *process
}

func startBalancer(directory string, port int, servers ...*apiServer) (*balancer, error) {
	socket := filepath.Join(directory, "haproxy.sock")
	config := fmt.Appendf(nil, balancerConfig, socket, port)
	for _, server := range servers {
		config = fmt.Appendf(config, "    server %s 127.0.0.1:%d\n", server.name, server.port)
	}
	path := filepath.Join(directory, "haproxy.cfg")
	if err := os.WriteFile(path, config, 0o600); err != nil {
		return nil, err
	}
	process, err := start(directory, "haproxy", "haproxy", "-db", "-f", path)
	return &balancer{process: process, socket: socket}, err
}

// drain sends no new connection to the server, and leaves its open ones alone.
func (b *balancer) drain(server *apiServer) error { return b.setState(server, "drain") }

// admit sends new connections to the server.
func (b *balancer) admit(server *apiServer) error { return b.setState(server, "ready") }

func (b *balancer) setState(server *apiServer, state string) error {
	response, err := b.command(fmt.Sprintf("set server api/%s state %s", server.name, state))
	if err == nil && response != "" {
		err = fmt.Errorf("HAProxy did not set %s to %s: %s", server.name, state, response)
	}
	return err
}

// awaitHealthy waits until the server passes the balancer's health check, whether it is drained or not.
func (b *balancer) awaitHealthy(ctx context.Context, server *apiServer) error {
	// Columns of `show servers state`, and the operational state of a running server.
	const nameColumn, stateColumn, running = 3, 5, "2"
	return await(ctx, readyWithin, "HAProxy finds "+server.name+" healthy", func(context.Context) (bool, error) {
		if !b.process.runs() {
			return false, b.process.died()
		}
		// The socket does not exist for a moment after the start.
		response, _ := b.command("show servers state api")
		for line := range strings.Lines(response) {
			if columns := strings.Fields(line); len(columns) > stateColumn && columns[nameColumn] == server.name {
				return columns[stateColumn] == running, nil
			}
		}
		return false, nil
	})
}

func (b *balancer) command(line string) (string, error) {
	connection, err := net.Dial("unix", b.socket)
	if err != nil {
		return "", err
	}
	defer connection.Close()
	if err := connection.SetDeadline(time.Now().Add(readyWithin)); err != nil {
		return "", err
	}
	if _, err := fmt.Fprintln(connection, line); err != nil {
		return "", err
	}
	response, err := io.ReadAll(connection)
	return strings.TrimSpace(string(response)), err
}
