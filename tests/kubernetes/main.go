// Runs a Kubernetes control plane over three members of Dipper, or of etcd.
//
//	kubernetes up    starts one that kubectl can use, until Ctrl-C
//	kubernetes test  lets people use it while the store is hurt, and compares what it says; prints a table
//	kubernetes move  takes it from etcd to Dipper and back while it is used
//	kubernetes split moves pods, leases and events to their own clusters under two API servers
//	kubernetes restore  takes it back to a time with `dipperctl restore`, while it runs
//	kubernetes undo  deletes a namespace of 3,000 objects in three ways, and restores it with `dipperctl undo`
//	kubernetes decode  compares `dipperctl get --decode` with kubectl
//	kubernetes fill  starts an API server on many large pods, over members with a memory limit
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/go-logr/logr"
	"k8s.io/klog/v2"
)

// stores are those that were named on the command line, as NAME=SERVER,RESTORER.
type stores []programs

func (s *stores) String() string { return fmt.Sprint(*s) }

func (s *stores) Set(text string) error {
	name, paths, _ := strings.Cut(text, "=")
	server, restorer, both := strings.Cut(paths, ",")
	if !both || name == "" {
		return errors.New("wanted NAME=SERVER,RESTORER")
	}
	*s = append(*s, programs{name, server, restorer})
	return nil
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	defer stop()
	// What its libraries say of broken connections is what the test is about.
	klog.SetLogger(logr.Discard())
	if err := run(ctx, os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "kubernetes:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, arguments []string) error {
	if len(arguments) == 0 {
		return errors.New("wanted a command: up, test, move, split, restore, undo, decode or fill")
	}
	var over stores
	flags := flag.NewFlagSet(arguments[0], flag.ContinueOnError)
	flags.Var(&over, "store", "NAME=SERVER,RESTORER: a store's server, and the tool that restores its snapshots")
	binaries := flags.String("binaries", "", "directory of kube-apiserver and the others")
	nodes := flags.Int("nodes", 10, "how many nodes KWOK plays")
	pods := flags.Int("pods", 50, "how many pods the test runs")
	podBytes := flags.Int("pod-bytes", 12_000, "size of each pod, for fill")
	undos := flags.Int("undos", 3, "how often the namespace is deleted and restored, for undo")
	memory := flags.Int("memory-mib", 512, "memory limit of each member, for fill")
	if err := flags.Parse(arguments[1:]); err != nil {
		return err
	}
	if len(over) == 0 {
		return errors.New("no --store is named")
	}
	switch arguments[0] {
	case "up":
		return up(ctx, over[0], *binaries, *nodes)
	case "test":
		return test(ctx, over, *binaries, *nodes, *pods)
	case "move":
		return move(ctx, over, *binaries, *nodes, *pods)
	case "split":
		return split(ctx, over[0], *binaries, *pods)
	case "restore":
		return restore(ctx, over[0], *binaries, *nodes, *pods)
	case "undo":
		return undo(ctx, over[0], *binaries, *nodes, *undos)
	case "decode":
		return decode(ctx, over[0], *binaries)
	case "fill":
		return fill(ctx, over[0], *binaries, *pods, *podBytes, *memory)
	default:
		return fmt.Errorf("there is no command %q", arguments[0])
	}
}

// begin starts a store and a control plane over it. What it gives back stops them and removes their data.
func begin(ctx context.Context, over programs, binaries string, apiFlags ...string) (*store, *controlPlane, func(), error) {
	directory, err := os.MkdirTemp("", "dipper-kubernetes-")
	if err != nil {
		return nil, nil, nil, err
	}
	remove := func() { os.RemoveAll(directory) }
	store, err := startStore(ctx, over, directory)
	if err != nil {
		remove()
		return nil, nil, nil, err
	}
	plane, err := newControlPlane(binaries, directory, store)
	if err == nil {
		plane.apiFlags = apiFlags
		err = plane.start(ctx)
	}
	end := func() {
		if plane != nil {
			plane.stop()
		}
		store.stop()
		remove()
	}
	if err != nil {
		end()
		return nil, nil, nil, err
	}
	return store, plane, end, nil
}

func up(ctx context.Context, over programs, binaries string, nodes int) error {
	store, plane, end, err := begin(ctx, over, binaries)
	if err != nil {
		return err
	}
	defer end()
	if err := createNodes(ctx, plane, nodes); err != nil {
		return err
	}
	if err := awaitNodes(ctx, plane, nodes); err != nil {
		return err
	}
	fmt.Printf(`Kubernetes runs on three members of %s, with %d nodes that KWOK plays.
  members      %s
  logs         %s
Try
  export KUBECONFIG=%s PATH=%s:$PATH
  kubectl get nodes
  kubectl create deployment web --image=web --replicas=20
  kubectl get pods --watch
Ctrl-C stops all and removes its data.
`, over.name, nodes, strings.Join(store.urls(), ","), filepath.Join(store.directory, "*.log"), plane.kubeconfig("admin"), binaries)
	for ctx.Err() == nil {
		if err := plane.check(); err != nil {
			return err
		}
		_ = sleep(ctx, time.Second)
	}
	return nil
}
