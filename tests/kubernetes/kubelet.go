package main

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"time"
)

// restartsAfter is the interval at which a kubelet notices that a container has exited.
const restartsAfter = time.Second

// kubelet restarts the controller manager and the scheduler, which exit by design when they lose their leadership.
type kubelet struct {
	cancel  context.CancelFunc
	running sync.WaitGroup

	lock      sync.Mutex
	restarted []string
	// An exit for another reason.
	failure error
}

// startKubelet takes those processes over from `plane`.
func startKubelet(ctx context.Context, plane *controlPlane) *kubelet {
	ctx, cancel := context.WithCancel(ctx)
	k := &kubelet{cancel: cancel}
	for _, controller := range plane.others {
		k.running.Go(func() {
			if err := k.keepRunning(ctx, plane.directory, controller); err != nil {
				k.lock.Lock()
				defer k.lock.Unlock()
				k.failure = err
			}
		})
	}
	plane.others = nil
	return k
}

func (k *kubelet) keepRunning(ctx context.Context, directory string, p *process) (err error) {
	for sleep(ctx, restartsAfter) == nil {
		if p.runs() {
			continue
		}
		if !strings.Contains(strings.ToLower(p.tail()), "leaderelection lost") {
			return p.died()
		}
		k.lock.Lock()
		k.restarted = append(k.restarted, p.name)
		k.lock.Unlock()
		if p, err = start(directory, p.name, p.command.Path, p.command.Args[1:]...); err != nil {
			return err
		}
	}
	p.stop()
	return nil
}

// report prints the restarts since the last call, and fails if a process has exited for another reason.
func (k *kubelet) report() error {
	k.lock.Lock()
	defer k.lock.Unlock()
	fmt.Printf("      restarted after a lost leadership: %v\n", k.restarted)
	k.restarted = nil
	return k.failure
}

// stop ends the processes.
func (k *kubelet) stop() {
	k.cancel()
	k.running.Wait()
}
