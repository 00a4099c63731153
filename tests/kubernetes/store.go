package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	members      = 3
	readyWithin  = time.Minute
	bumpRevision = "1000000000"
)

// programs are those of one store: the server, and the tool that restores a snapshot.
type programs struct {
	name, server, restorer string
}

// store is three members on this machine that trust certificates only.
type store struct {
	programs
	directory string
	ca        *authority
	members   []*member
	// Used by processes that have ended.
	spent time.Duration
	most  int64
}

type member struct {
	name         string
	client, peer string
	process      *process
}

func startStore(ctx context.Context, programs programs, directory string) (*store, error) {
	ca, err := newAuthority(filepath.Join(directory, "store-certificates"))
	if err != nil {
		return nil, err
	}
	if err := ca.issue("client", "root"); err != nil {
		return nil, err
	}
	s := &store{programs: programs, directory: directory, ca: ca}
	for range members {
		if _, err := s.layOut(); err != nil {
			return nil, err
		}
	}
	return s, s.startAll(ctx)
}

// layOut gives a new member its name, its ports and a certificate.
func (s *store) layOut() (*member, error) {
	ports, err := freePorts(2)
	if err != nil {
		return nil, err
	}
	m := &member{
		name:   fmt.Sprintf("m%d-%d", len(s.members)+1, ports[0]),
		client: fmt.Sprintf("https://127.0.0.1:%d", ports[0]),
		peer:   fmt.Sprintf("https://127.0.0.1:%d", ports[1]),
	}
	s.members = append(s.members, m)
	return m, s.ca.issue(m.name, m.name)
}

func (s *store) start(m *member, state string) error {
	certificate, key, ca := s.ca.path(m.name+".crt"), s.ca.path(m.name+".key"), s.ca.path("ca.crt")
	process, err := start(s.directory, m.name, s.server,
		"--name="+m.name,
		"--data-dir="+s.dataDir(m),
		"--listen-client-urls="+m.client, "--advertise-client-urls="+m.client,
		"--listen-peer-urls="+m.peer, "--initial-advertise-peer-urls="+m.peer,
		"--initial-cluster="+s.initialCluster(), "--initial-cluster-state="+state,
		"--cert-file="+certificate, "--key-file="+key, "--trusted-ca-file="+ca, "--client-cert-auth",
		"--peer-cert-file="+certificate, "--peer-key-file="+key, "--peer-trusted-ca-file="+ca, "--peer-client-cert-auth",
		// What kubeadm and the pages on large clusters say.
		"--quota-backend-bytes=8589934592", "--snapshot-count=10000", "--watch-progress-notify-interval=5s")
	m.process = process
	return err
}

func (s *store) dataDir(m *member) string { return filepath.Join(s.directory, m.name) }

func (s *store) initialCluster() string {
	all := make([]string, 0, len(s.members))
	for _, m := range s.members {
		all = append(all, m.name+"="+m.peer)
	}
	return strings.Join(all, ",")
}

func (s *store) urls() []string {
	all := make([]string, 0, len(s.members))
	for _, m := range s.members {
		all = append(all, m.client)
	}
	return all
}

func (s *store) client(endpoints ...string) (*clientv3.Client, error) {
	config, err := s.ca.config("client")
	if err != nil {
		return nil, err
	}
	return clientv3.New(clientv3.Config{Endpoints: endpoints, TLS: config, DialTimeout: 5 * time.Second, Logger: zap.NewNop()})
}

// awaitReady waits until every member answers a linearizable read.
func (s *store) awaitReady(ctx context.Context) error {
	for _, m := range s.members {
		if err := s.awaitMember(ctx, m); err != nil {
			return err
		}
	}
	return nil
}

func (s *store) awaitMember(ctx context.Context, m *member) error {
	client, err := s.client(m.client)
	if err != nil {
		return err
	}
	defer client.Close()
	return await(ctx, readyWithin, m.name+" serves", func(ctx context.Context) (bool, error) {
		if !m.process.runs() {
			return false, m.process.died()
		}
		ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
		defer cancel()
		_, err := client.Get(ctx, "/registry/health")
		return err == nil, nil
	})
}

func (s *store) leader(ctx context.Context) (*member, error) {
	for _, m := range s.members {
		client, err := s.client(m.client)
		if err != nil {
			return nil, err
		}
		status, err := client.Status(ctx, m.client)
		client.Close()
		if err == nil && status.Leader == status.Header.MemberId {
			return m, nil
		}
	}
	return nil, errors.New("no member leads")
}

// killLeader ends the leader as a power failure would, and starts it again after a while.
func (s *store) killLeader(ctx context.Context) error {
	leader, err := s.leader(ctx)
	if err != nil {
		return err
	}
	s.end(leader, (*process).kill)
	if err := sleep(ctx, 5*time.Second); err != nil {
		return err
	}
	if err := s.start(leader, "new"); err != nil {
		return err
	}
	return s.awaitMember(ctx, leader)
}

// replaceMember takes a follower that is lost for good out of the cluster, and adds an empty one.
func (s *store) replaceMember(ctx context.Context) error {
	leader, err := s.leader(ctx)
	if err != nil {
		return err
	}
	lost := s.members[0]
	if lost == leader {
		lost = s.members[1]
	}
	s.end(lost, (*process).kill)
	client, err := s.client(leader.client)
	if err != nil {
		return err
	}
	defer client.Close()
	// Until the others have been in touch for some seconds, changes are refused.
	err = await(ctx, readyWithin, lost.name+" is removed", func(ctx context.Context) (bool, error) {
		list, err := client.MemberList(ctx)
		if err != nil {
			return false, nil
		}
		is := func(known *etcdserverpb.Member) bool { return known.Name == lost.name }
		at := slices.IndexFunc(list.Members, is)
		if at < 0 {
			return true, nil
		}
		_, err = client.MemberRemove(ctx, list.Members[at].ID)
		return err == nil, nil
	})
	if err != nil {
		return err
	}
	s.members = slices.DeleteFunc(s.members, func(m *member) bool { return m == lost })
	added, err := s.layOut()
	if err != nil {
		return err
	}
	err = await(ctx, readyWithin, added.name+" is added", func(ctx context.Context) (bool, error) {
		_, err := client.MemberAdd(ctx, []string{added.peer})
		return err == nil, nil
	})
	if err != nil {
		return err
	}
	if err := s.start(added, "existing"); err != nil {
		return err
	}
	return s.awaitMember(ctx, added)
}

// renewCertificates replaces those of all members in place; they must show the new ones without a restart.
func (s *store) renewCertificates(ctx context.Context) error {
	for _, m := range s.members {
		address := strings.TrimPrefix(m.client, "https://")
		before, err := s.ca.shown(address)
		if err != nil {
			return err
		}
		if err := s.ca.issue(m.name, m.name); err != nil {
			return err
		}
		err = await(ctx, 30*time.Second, m.name+" shows its new certificate", func(context.Context) (bool, error) {
			now, err := s.ca.shown(address)
			return err == nil && now.Cmp(before) != 0, nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

func (s *store) save(ctx context.Context, path string) error {
	client, err := s.client(s.members[0].client)
	if err != nil {
		return err
	}
	defer client.Close()
	snapshot, err := client.Snapshot(ctx)
	if err != nil {
		return err
	}
	defer snapshot.Close()
	file, err := os.Create(path)
	if err != nil {
		return err
	}
	defer file.Close()
	if _, err := io.Copy(file, snapshot); err != nil {
		return err
	}
	return file.Sync()
}

// restore replaces the data of all members, which are stopped, by a snapshot's, and starts them.
func (s *store) restore(ctx context.Context, path string, flags ...string) error {
	for _, m := range s.members {
		if err := os.RemoveAll(s.dataDir(m)); err != nil {
			return err
		}
		restorer := exec.CommandContext(ctx, s.restorer, "snapshot", "restore", path, "--name="+m.name,
			"--initial-cluster="+s.initialCluster(), "--initial-advertise-peer-urls="+m.peer, "--data-dir="+s.dataDir(m))
		restorer.Args = append(restorer.Args, flags...)
		if said, err := restorer.CombinedOutput(); err != nil {
			return fmt.Errorf("restoring %s: %w: %s", m.name, err, said)
		}
	}
	return s.startAll(ctx)
}

func (s *store) startAll(ctx context.Context) error {
	for _, m := range s.members {
		if err := s.start(m, "new"); err != nil {
			return err
		}
	}
	return s.awaitReady(ctx)
}

// present is a client of all members, and the revision of now.
func (s *store) present(ctx context.Context) (*clientv3.Client, int64, error) {
	client, err := s.client(s.urls()...)
	if err != nil {
		return nil, 0, err
	}
	now, err := client.Get(ctx, "/registry/health")
	if err != nil {
		client.Close()
		return nil, 0, err
	}
	return client, now.Header.Revision, nil
}

// compare fails if two members hold different keys.
func (s *store) compare(ctx context.Context) error {
	client, revision, err := s.present(ctx)
	if err != nil {
		return err
	}
	defer client.Close()
	hashes := map[uint32][]string{}
	for _, m := range s.members {
		err := await(ctx, readyWithin, m.name+" has all revisions", func(ctx context.Context) (bool, error) {
			reply, err := client.HashKV(ctx, m.client, revision)
			if err != nil {
				return false, nil
			}
			hashes[reply.Hash] = append(hashes[reply.Hash], m.name)
			return true, nil
		})
		if err != nil {
			return err
		}
	}
	if len(hashes) != 1 {
		return fmt.Errorf("at revision %d the members have different keys: %v", revision, hashes)
	}
	return nil
}

func (s *store) compact(ctx context.Context) error {
	client, revision, err := s.present(ctx)
	if err != nil {
		return err
	}
	defer client.Close()
	_, err = client.Compact(ctx, revision)
	return err
}

// end ends a member's process, and keeps what it has used.
func (s *store) end(m *member, how func(*process)) {
	if m.process == nil || !m.process.runs() {
		return
	}
	s.most = max(s.most, m.process.memory())
	how(m.process)
	s.spent += m.process.processor()
}

// used is the processor time of all members so far, and the most memory that one of them has held.
func (s *store) used() (time.Duration, int64) {
	spent, most := s.spent, s.most
	for _, m := range s.members {
		if m.process.runs() {
			spent += m.process.processor()
			most = max(most, m.process.memory())
		}
	}
	return spent, most
}

func (s *store) stop() {
	for _, m := range s.members {
		s.end(m, (*process).stop)
	}
}
