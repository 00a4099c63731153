// Checks that clientv3 sees no failure while the leader's zone is drained, cut off, killed, restarted and undrained.
// Member i of ENDPOINTS and PROCESSES is in zone "z<i>".
package main

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// Longer than grpc-go's maximum reconnect backoff of 120 s.
const waitMax = 150 * time.Second

var urls = strings.Split(os.Getenv("ENDPOINTS"), ",")

func main() {
	client := must(clientv3.New(clientv3.Config{
		Endpoints: urls, DialTimeout: waitMax, Logger: zap.NewNop(),
		// As in Kubernetes.
		DialKeepAliveTime: 30 * time.Second, DialKeepAliveTimeout: 10 * time.Second,
	}))
	defer client.Close()
	index, id := leader(client)
	zone := fmt.Sprint("z", index)
	pid := must(strconv.Atoi(strings.Split(os.Getenv("PROCESSES"), ",")[index]))
	command := strings.Split(strings.TrimSuffix(string(must(os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid)))), "\x00"), "\x00")
	until("all members have a zone", func() bool {
		zones := dipperctl("zone", "list")
		return strings.Contains(zones, "z0") && strings.Contains(zones, "z1") && strings.Contains(zones, "z2")
	})
	load := startLoad(client, id)
	until("the member serves requests, watches and keep-alives", load.usesMemberForAll)

	dipperctl("zone", "drain", zone)
	load.checkAvoidsMember("drain")

	// A stopped process accepts connections and never responds, so any request that is sent to it times out.
	check(syscall.Kill(pid, syscall.SIGSTOP))
	load.checkAvoidsMember("cut off")
	check(syscall.Kill(pid, syscall.SIGKILL))
	load.checkAvoidsMember("kill")

	member := exec.Command(command[0], command[1:]...)
	member.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	check(member.Start())
	defer member.Wait()
	defer member.Process.Kill()
	until("the member has restarted", func() bool { return isOK(urls[index] + "/readyz?exclude=not_drained") })
	if isOK(urls[index] + "/readyz") {
		panic("the restarted member is ready")
	}
	load.checkAvoidsMember("restart")

	before := load.requestsAtMember.Load()
	dipperctl("zone", "undrain", zone)
	until("the member serves requests again", func() bool { return load.requestsAtMember.Load() > before })
	fmt.Println("ok undrain")
	load.finish()
}

// leader returns the leader's position in urls, and its ID.
func leader(client *clientv3.Client) (int, uint64) {
	for i, url := range urls {
		if status := must(client.Status(context.Background(), url)); status.Leader == status.Header.MemberId {
			return i, status.Leader
		}
	}
	panic("no leader")
}

func dipperctl(arguments ...string) string {
	program := filepath.Join(filepath.Dir(os.Getenv("BINARY")), "dipperctl")
	output, err := exec.Command(program, append([]string{"--endpoints", os.Getenv("ENDPOINTS")}, arguments...)...).CombinedOutput()
	if err != nil {
		panic(fmt.Sprintf("dipperctl %v: %v\n%s", arguments, err, output))
	}
	return string(output)
}

func isOK(url string) bool {
	response, err := (&http.Client{Timeout: requestTimeout}).Get(url)
	if err != nil {
		return false
	}
	defer response.Body.Close()
	_, err = io.Copy(io.Discard, response.Body)
	return err == nil && response.StatusCode == http.StatusOK
}

func until(what string, condition func() bool) {
	for deadline := time.Now().Add(waitMax); !condition(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(deadline) {
			panic("timed out waiting until " + what)
		}
	}
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
