package main

import (
	"bytes"
	"context"
	"crypto/sha256"
	"net"
	"os"
	"path/filepath"
	"slices"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/snapshot"
	"go.uber.org/zap"
)

// each gives a client of each member.
func each() (clients []*clientv3.Client) {
	for _, url := range urls {
		clients = append(clients, connect(url))
	}
	return clients
}

// A snapshot ends with the hash of all before it.
func snapshots(ctx context.Context, client *clientv3.Client) {
	must(client.Put(ctx, "saved", "a value that the file contains"))
	path := filepath.Join(os.TempDir(), "snapshot.db")
	version := must(snapshot.SaveWithVersion(ctx, zap.NewNop(), config(urls[0]), path))
	equal(version, must(client.Status(ctx, urls[0])).StorageVersion)
	saved := must(os.ReadFile(path))
	end := len(saved) - sha256.Size
	sum := sha256.Sum256(saved[:end])
	equal(saved[end:], sum[:])
	equal(bytes.Contains(saved, []byte("a value that the file contains")), true)
}

func maintenance(ctx context.Context, client *clientv3.Client) {
	revision := must(client.Put(ctx, "hashed", "value")).Header.Revision
	hashes := map[uint32]bool{}
	var leader, follower uint64
	var leaderURL string
	for _, url := range urls {
		// Whoever has answered a read has this revision.
		member := connect(url)
		must(member.Get(ctx, "hashed"))
		check(member.Close())
		status := must(client.Status(ctx, url))
		equal(status.Version != "" && status.DbSize > 0 && status.RaftIndex > 0 && len(status.Errors) == 0, true)
		leader = status.Leader
		if status.Header.MemberId == leader {
			leaderURL = url
		} else {
			follower = status.Header.MemberId
		}
		hashes[must(client.HashKV(ctx, url, revision)).Hash] = true
		must(client.Defragment(ctx, url))
	}
	equal(len(hashes), 1)
	equal(len(must(client.AlarmList(ctx)).Alarms), 0)
	equal(len(must(client.AlarmDisarm(ctx, &clientv3.AlarmMember{})).Alarms), 0)

	member := connect(leaderURL)
	defer member.Close()
	must(member.MoveLeader(ctx, follower))
	equal(must(client.Status(ctx, leaderURL)).Leader, follower)
	_, err := member.MoveLeader(ctx, leader)
	fails(err, rpctypes.ErrNotLeader)
}

// A learner that never starts comes and goes; it has no vote.
func members(ctx context.Context, client *clientv3.Client) {
	var found []string
	for _, member := range must(client.MemberList(ctx)).Members {
		found = append(found, member.ClientURLs...)
	}
	slices.Sort(found)
	equal(found, slices.Sorted(slices.Values(urls)))

	listen := func() string {
		listener := must(net.Listen("tcp", "127.0.0.1:0"))
		context.AfterFunc(ctx, func() { listener.Close() })
		return "http://" + listener.Addr().String()
	}
	peer, moved := listen(), listen()
	added := must(client.MemberAddAsLearner(ctx, []string{peer})).Member
	equal(added.IsLearner, true)
	equal(added.PeerURLs, []string{peer})
	_, err := client.MemberAddAsLearner(ctx, []string{peer, moved})
	fails(err, rpctypes.ErrPeerURLExist)
	_, err = client.MemberPromote(ctx, added.ID)
	fails(err, rpctypes.ErrMemberLearnerNotReady)
	must(client.MemberUpdate(ctx, added.ID, []string{moved}))
	equal(len(must(client.MemberRemove(ctx, added.ID)).Members), len(urls))
	for _, member := range each() {
		_, err = member.MemberRemove(ctx, added.ID)
		fails(err, rpctypes.ErrMemberNotFound)
		check(member.Close())
	}

	check(client.Sync(ctx))
	equal(slices.Sorted(slices.Values(client.Endpoints())), found)
}

func login(name, password string, to ...string) (*clientv3.Client, error) {
	settings := config(to...)
	settings.Username, settings.Password = name, password
	return clientv3.New(settings)
}

// addRoot makes the user without whom authentication cannot be enabled.
func addRoot(ctx context.Context, client *clientv3.Client) {
	must(client.RoleAdd(ctx, "root"))
	must(client.UserAdd(ctx, "root", "secret"))
	must(client.UserGrantRole(ctx, "root", "root"))
}

func removeUsers(ctx context.Context, client *clientv3.Client) {
	for _, name := range must(client.UserList(ctx)).Users {
		must(client.UserDelete(ctx, name))
	}
	for _, name := range must(client.RoleList(ctx)).Roles {
		must(client.RoleDelete(ctx, name))
	}
	equal(len(must(client.UserList(ctx)).Users)+len(must(client.RoleList(ctx)).Roles), 0)
}

func users(ctx context.Context, client *clientv3.Client) {
	addRoot(ctx, client)
	must(client.RoleAdd(ctx, "reader"))
	must(client.RoleGrantPermission(ctx, "reader", "open/", clientv3.GetPrefixRangeEnd("open/"), clientv3.PermissionType(clientv3.PermRead)))
	must(client.UserAdd(ctx, "anna", "wrong"))
	must(client.UserChangePassword(ctx, "anna", "right"))
	must(client.UserGrantRole(ctx, "anna", "reader"))
	equal(must(client.UserGet(ctx, "anna")).Roles, []string{"reader"})
	equal(string(must(client.RoleGet(ctx, "reader")).Perm[0].Key), "open/")
	must(client.Put(ctx, "open/a", "value"))
	must(client.AuthEnable(ctx))

	_, err := client.Get(ctx, "open/a")
	fails(err, rpctypes.ErrUserEmpty)
	_, err = login("anna", "wrong", urls...)
	fails(err, rpctypes.ErrAuthFailed)
	anna := must(login("anna", "right", urls...))
	defer anna.Close()
	equal(pairs(must(anna.Get(ctx, "open/", clientv3.WithPrefix())).Kvs), []string{"open/a=value"})
	_, err = anna.Put(ctx, "open/a", "other")
	fails(err, rpctypes.ErrPermissionDenied)
	_, err = anna.Get(ctx, "closed")
	fails(err, rpctypes.ErrPermissionDenied)
	_, err = anna.AuthDisable(ctx)
	fails(err, rpctypes.ErrPermissionDenied)

	root := must(login("root", "secret", urls...))
	defer root.Close()
	equal(must(root.AuthStatus(ctx)).Enabled, true)
	must(root.UserRevokeRole(ctx, "anna", "reader"))
	must(root.AuthDisable(ctx))
	equal(must(client.AuthStatus(ctx)).Enabled, false)
	removeUsers(ctx, client)
}

// Every member goes by what another one has acknowledged, also if it is behind.
func rightsEverywhere(ctx context.Context, client *clientv3.Client) {
	addRoot(ctx, client)
	must(client.RoleAdd(ctx, "writer"))
	must(client.UserAdd(ctx, "anna", "secret"))
	must(client.UserGrantRole(ctx, "anna", "writer"))
	must(client.AuthEnable(ctx))
	root := must(login("root", "secret", urls[0]))
	defer root.Close()
	var annas []*clientv3.Client
	for _, url := range urls {
		annas = append(annas, must(login("anna", "secret", url)))
	}
	for range 10 {
		must(root.RoleGrantPermission(ctx, "writer", "key", "", clientv3.PermissionType(clientv3.PermReadWrite)))
		for _, anna := range annas {
			must(anna.Put(ctx, "key", "value"))
		}
		must(root.RoleRevokePermission(ctx, "writer", "key", ""))
		for _, anna := range annas {
			_, err := anna.Get(ctx, "key")
			fails(err, rpctypes.ErrPermissionDenied)
		}
	}
	must(root.AuthDisable(ctx))
	for i, member := range each() {
		must(member.Put(ctx, "key", "anybody"))
		check(member.Close())
		check(annas[i].Close())
	}
	removeUsers(ctx, client)
}
