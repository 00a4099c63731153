package main

import (
	"context"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// The defaults of Kubernetes' controllers.
const (
	renewDeadline = 10 * time.Second
	retryPeriod   = 2 * time.Second
	elections     = 8
)

// lead renews a record as the leader of a Kubernetes election does, and reports each deadline that it misses.
func lead(client *clientv3.Client, number int) {
	time.Sleep(time.Duration(number) * retryPeriod / elections)
	for ; ; time.Sleep(retryPeriod) {
		if !renew(client, fmt.Sprint("election/", prefix, number)) {
			report("election-lost", number)
		}
	}
}

func renew(client *clientv3.Client, key string) bool {
	term, cancelTerm := context.WithTimeout(context.Background(), renewDeadline)
	defer cancelTerm()
	for term.Err() == nil {
		ctx, cancel := context.WithTimeout(term, timeout)
		_, err := client.Put(ctx, key, "")
		cancel()
		if err == nil {
			return true
		}
		select {
		case <-term.Done():
		case <-time.After(retryPeriod):
		}
	}
	return false
}
