package main

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/kubernetes"
)

const (
	writesEvery = 20 * time.Millisecond
	// As long as Kubernetes' own components wait for an answer about who leads.
	writeMax = 5 * time.Second
)

// writer changes one object again and again: whoever else writes would wait as long.
type writer struct {
	lock    sync.Mutex
	longest time.Duration
	writes  int
	failed  int
	stop    context.CancelFunc
	done    chan struct{}
}

func startWriter(ctx context.Context, client kubernetes.Interface) (*writer, error) {
	ctx, stop := context.WithCancel(ctx)
	w := &writer{stop: stop, done: make(chan struct{})}
	maps := client.CoreV1().ConfigMaps(metav1.NamespaceDefault)
	beat := &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Name: "heartbeat"}}
	if _, err := maps.Create(ctx, beat, metav1.CreateOptions{}); err != nil {
		stop()
		return nil, err
	}
	write := func(i int) error {
		ctx, cancel := context.WithTimeout(ctx, writeMax)
		defer cancel()
		patch := fmt.Appendf(nil, `{"data":{"beat":"%d"}}`, i)
		_, err := maps.Patch(ctx, beat.Name, types.MergePatchType, patch, metav1.PatchOptions{})
		return err
	}
	go func() {
		defer close(w.done)
		last := time.Now()
		for i := 0; sleep(ctx, writesEvery) == nil; i++ {
			err := write(i)
			if ctx.Err() != nil {
				return
			}
			w.lock.Lock()
			w.longest = max(w.longest, time.Since(last))
			if err == nil {
				w.writes++
				last = time.Now()
			} else {
				w.failed++
			}
			w.lock.Unlock()
		}
	}()
	return w, nil
}

// takeLongest gives the longest time without a write so far, and measures anew.
func (w *writer) takeLongest() time.Duration {
	w.lock.Lock()
	defer w.lock.Unlock()
	longest := w.longest
	w.longest = 0
	return longest
}

// end stops it and gives the longest time without a write that succeeded.
func (w *writer) end() time.Duration {
	w.stop()
	<-w.done
	return w.longest
}

// requests is what an API server has counted of its requests for objects since it started; those that stay open are left out.
type requests struct {
	answered, failed int
	// Seconds within which 99 of 100 are answered, by verb.
	p99 map[string]float64
}

func countRequests(ctx context.Context, client kubernetes.Interface) (*requests, error) {
	text, err := client.Discovery().RESTClient().Get().AbsPath("/metrics").SetHeader("Accept", "text/plain").DoRaw(ctx)
	if err != nil {
		return nil, err
	}
	parser := expfmt.NewTextParser(model.UTF8Validation)
	families, err := parser.TextToMetricFamilies(bytes.NewReader(text))
	if err != nil {
		return nil, err
	}
	if wrong := sum(families["apiserver_storage_consistency_checks_total"], "status", "failure"); wrong > 0 {
		return nil, fmt.Errorf("the API server found its cache different from the store %g times", wrong)
	}
	r := &requests{p99: map[string]float64{}}
	for _, metric := range families["apiserver_request_total"].GetMetric() {
		if isOther(metric) {
			continue
		}
		r.answered += int(metric.GetCounter().GetValue())
		if strings.HasPrefix(label(metric, "code"), "5") {
			r.failed += int(metric.GetCounter().GetValue())
		}
	}
	buckets := map[string]map[float64]uint64{}
	for _, metric := range families["apiserver_request_duration_seconds"].GetMetric() {
		verb := label(metric, "verb")
		if isOther(metric) {
			continue
		}
		if buckets[verb] == nil {
			buckets[verb] = map[float64]uint64{}
		}
		for _, bucket := range metric.GetHistogram().GetBucket() {
			buckets[verb][bucket.GetUpperBound()] += bucket.GetCumulativeCount()
		}
	}
	for verb, counts := range buckets {
		r.p99[verb] = quantile(0.99, counts)
	}
	return r, nil
}

func isOther(metric *dto.Metric) bool {
	verb := label(metric, "verb")
	return verb == "WATCH" || verb == "CONNECT" || label(metric, "resource") == ""
}

func sum(family *dto.MetricFamily, name, value string) float64 {
	total := 0.0
	for _, metric := range family.GetMetric() {
		if label(metric, name) == value {
			total += metric.GetCounter().GetValue()
		}
	}
	return total
}

func label(metric *dto.Metric, name string) string {
	for _, pair := range metric.GetLabel() {
		if pair.GetName() == name {
			return pair.GetValue()
		}
	}
	return ""
}

// quantile reads a histogram as Prometheus does: evenly within a bucket.
func quantile(q float64, counts map[float64]uint64) float64 {
	bounds := make([]float64, 0, len(counts))
	for bound := range counts {
		bounds = append(bounds, bound)
	}
	slices.Sort(bounds)
	if len(bounds) == 0 {
		return 0
	}
	rank := q * float64(counts[bounds[len(bounds)-1]])
	below, from := uint64(0), 0.0
	for _, bound := range bounds {
		count := counts[bound]
		if float64(count) >= rank {
			if math.IsInf(bound, 1) {
				return from
			}
			return from + (bound-from)*(rank-float64(below))/max(float64(count-below), 1)
		}
		below, from = count, bound
	}
	return from
}
