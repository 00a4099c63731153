package main

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"
)

const (
	stopsWithin = 30 * time.Second
	// Linux counts processor time in hundredths of a second for programs.
	clockTick = 10 * time.Millisecond
)

// process is a program that this one has started. It ends with this one, whatever happens.
type process struct {
	name    string
	log     string
	command *exec.Cmd
	ended   chan struct{}
}

func start(directory, name, binary string, arguments ...string) (*process, error) {
	path := filepath.Join(directory, name+".log")
	log, err := os.OpenFile(path, os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		return nil, err
	}
	defer log.Close()
	command := exec.Command(binary, arguments...)
	command.Stdout, command.Stderr = log, log
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
	if err := command.Start(); err != nil {
		return nil, fmt.Errorf("starting %s: %w", name, err)
	}
	p := &process{name: name, log: path, command: command, ended: make(chan struct{})}
	go func() {
		_ = command.Wait()
		close(p.ended)
	}()
	return p, nil
}

func (p *process) runs() bool {
	select {
	case <-p.ended:
		return false
	default:
		return true
	}
}

// stop lets the process end by itself, and waits for that.
func (p *process) stop() {
	p.end(syscall.SIGTERM)
}

func (p *process) kill() {
	p.end(syscall.SIGKILL)
}

func (p *process) end(signal syscall.Signal) {
	if !p.runs() {
		return
	}
	_ = p.command.Process.Signal(signal)
	select {
	case <-p.ended:
	case <-time.After(stopsWithin):
		_ = p.command.Process.Kill()
		<-p.ended
	}
}

// died says why a process that should run does not.
func (p *process) died() error {
	return fmt.Errorf("%s has ended with %s; its log ends with:\n%s", p.name, p.command.ProcessState, p.tail())
}

func (p *process) tail() string {
	text, err := os.ReadFile(p.log)
	if err != nil {
		return err.Error()
	}
	lines := strings.Split(strings.TrimSpace(string(text)), "\n")
	return strings.Join(lines[max(0, len(lines)-12):], "\n")
}

// processor is the processor time used so far.
func (p *process) processor() time.Duration {
	if !p.runs() {
		return p.command.ProcessState.UserTime() + p.command.ProcessState.SystemTime()
	}
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", p.command.Process.Pid))
	if err != nil {
		return 0
	}
	// The name stands in parentheses and may hold anything: fields are counted behind it.
	fields := strings.Fields(string(text[strings.LastIndexByte(string(text), ')')+1:]))
	used := time.Duration(0)
	for _, field := range fields[11:13] {
		ticks, _ := strconv.ParseInt(field, 10, 64)
		used += time.Duration(ticks) * clockTick
	}
	return used
}

// memory is the most that the process has held so far, in bytes.
func (p *process) memory() int64 {
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", p.command.Process.Pid))
	if err != nil {
		return 0
	}
	for line := range strings.Lines(string(text)) {
		if rest, found := strings.CutPrefix(line, "VmHWM:"); found {
			kilobytes, _ := strconv.ParseInt(strings.TrimSuffix(strings.TrimSpace(rest), " kB"), 10, 64)
			return kilobytes << 10
		}
	}
	return 0
}

// freePorts are ports of this machine that nobody listens on.
func freePorts(count int) ([]int, error) {
	ports := make([]int, 0, count)
	for range count {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return nil, err
		}
		defer listener.Close()
		ports = append(ports, listener.Addr().(*net.TCPAddr).Port)
	}
	return ports, nil
}
