// The clientv3 probe of the kinds suite. tests/kinds/probes.py describes its arguments and output.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"path"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

const (
	interval     = 200 * time.Millisecond
	timeout      = 5 * time.Second
	leaseSeconds = 6
)

var (
	endpoints, prefix = strings.Split(os.Args[1], ","), os.Args[2]
	largest           = map[string]float64{}
	largestLock       sync.Mutex
)

func main() {
	// These run inside the library's own interceptors, so they also see the attempts that it retries.
	interceptors := []grpc.DialOption{
		grpc.WithChainUnaryInterceptor(observeCall),
		grpc.WithChainStreamInterceptor(observeStream),
	}
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop(), DialOptions: interceptors})
	if err != nil {
		panic(err)
	}
	for _, name := range []string{"busy", "quiet", "compacted", "progress"} {
		go watch(client, name)
	}
	go holdLease(client)
	for range time.Tick(interval) {
		go request(client, "write", clientv3.OpPut(prefix+"busy", "value"))
		go request(client, "read", clientv3.OpGet(prefix+"busy"))
	}
}

func request(client *clientv3.Client, subject string, operation clientv3.Op) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	if _, err := client.Do(ctx, operation); err != nil {
		report("failed", subject, describe(err))
	} else {
		report("ok", subject)
	}
}

func watch(client *clientv3.Client, name string) {
	ctx := context.Background()
	var options []clientv3.OpOption
	if name == "progress" {
		ctx = clientv3.WithRequireLeader(ctx)
		options = append(options, clientv3.WithProgressNotify())
	}
	for ; ; time.Sleep(interval) {
		// A watcher of its own gives each watch a stream, so that the streams are spread over the members.
		watcher := clientv3.NewWatcher(client)
		var err error
		for response := range watcher.Watch(ctx, prefix+name, options...) {
			if err = response.Err(); err != nil {
				break
			} else if len(response.Events) == 0 {
				report("empty", name)
			} else {
				report("ok", name)
			}
		}
		report("gave-up", describe(err))
		watcher.Close()
	}
}

func holdLease(client *clientv3.Client) {
	for ; ; time.Sleep(interval) {
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		lease, err := client.Grant(ctx, leaseSeconds)
		cancel()
		if err != nil {
			report("failed", "write", describe(err))
			continue
		}
		responses, err := client.KeepAlive(context.Background(), lease.ID)
		if err != nil {
			panic(err)
		}
		for range responses {
			report("ok", "renewal")
		}
		report("lease-lost")
	}
}

func observeCall(
	ctx context.Context, method string, request, response any,
	connection *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption,
) error {
	err := invoke(ctx, method, request, response, connection, options...)
	if err == nil {
		observeMessage(response)
	} else {
		report("status", subjectOf(ctx, method), describe(err))
	}
	return err
}

func observeStream(
	ctx context.Context, description *grpc.StreamDesc, connection *grpc.ClientConn,
	method string, open grpc.Streamer, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	stream, err := open(ctx, description, connection, method, options...)
	observed := observedStream{stream, ctx, subjectOf(ctx, method)}
	if err != nil {
		observed.reportEnd(err)
		return nil, err
	}
	return observed, nil
}

type observedStream struct {
	grpc.ClientStream
	ctx     context.Context
	subject string
}

func (stream observedStream) RecvMsg(message any) error {
	err := stream.ClientStream.RecvMsg(message)
	if err == nil {
		observeMessage(message)
	} else {
		stream.reportEnd(err)
	}
	return err
}

// reportEnd reports the end of a stream, unless the client has closed it.
func (stream observedStream) reportEnd(err error) {
	if stream.ctx.Err() == nil {
		report("status", stream.subject, describe(err))
	}
}

func subjectOf(ctx context.Context, method string) string {
	switch path.Base(method) {
	case "Range":
		return "read"
	case "LeaseKeepAlive":
		return "keep-alive"
	case "Watch":
		if headers, _ := metadata.FromOutgoingContext(ctx); len(headers.Get(rpctypes.MetadataRequireLeaderKey)) > 0 {
			return "hasleader-watch"
		}
		return "watch"
	default:
		return "write"
	}
}

func observeMessage(message any) {
	if response, isWatch := message.(*pb.WatchResponse); isWatch && response.Canceled {
		report("canceled", response.Created, response.CompactRevision != 0, response.CancelReason)
	}
	encoded, err := json.Marshal(message)
	if err != nil {
		panic(err)
	}
	decoder := json.NewDecoder(bytes.NewReader(encoded))
	decoder.UseNumber()
	var tree any
	if err := decoder.Decode(&tree); err != nil {
		panic(err)
	}
	largestLock.Lock()
	defer largestLock.Unlock()
	observeNumbers("", tree)
}

func observeNumbers(field string, value any) {
	switch value := value.(type) {
	case map[string]any:
		for name, child := range value {
			observeNumbers(name, child)
		}
	case []any:
		for _, child := range value {
			observeNumbers(field, child)
		}
	case json.Number:
		if number, _ := value.Float64(); math.Abs(number) > largest[field] {
			largest[field] = math.Abs(number)
			report("number", field, value)
		}
	}
}

// describe returns the gRPC code and the text of an error, which the library may have converted.
func describe(err error) string {
	var known rpctypes.EtcdError
	result, isStatus := status.FromError(err)
	switch {
	case errors.Is(err, io.EOF):
		result = status.New(codes.OK, "")
	case errors.As(err, &known):
		result = status.New(known.Code(), known.Error())
	case !isStatus:
		result = status.FromContextError(err)
	}
	return fmt.Sprintf("%d %s", result.Code(), strings.ReplaceAll(result.Message(), "\n", " "))
}

func report(fields ...any) {
	fmt.Println(append([]any{time.Now().UnixMilli()}, fields...)...)
}
