#!/usr/bin/env bash
# A client that lists at revision N and then watches from N + 1 gets no response to progress requests until the next write.
#
# Seen with etcd 3.7.4 (3.5.16 still responds in all three cases):
#
#   from the current revision: progress
#   from the next revision: no response
#   from the next revision, after a write to another key: progress
#
# The watch has received everything that exists, so a response seems due. But etcd treats it as a watch of the future, and drops the
# request without an error. A client that uses the requests as a health check takes an idle store for a broken one.
#
# This script needs Go. It fails if the behaviour changes.
set -euo pipefail
folder=$(mktemp -d)
trap 'chmod -R u+w "$folder"; rm -rf "$folder"' EXIT
cd "$folder"

cat > main.go <<'END'
package main

import (
	"context"
	"fmt"
	"net/url"
	"os"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/embed"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func main() {
	config := embed.NewConfig()
	config.Dir, config.LogLevel = os.Args[1], "error"
	clients := []url.URL{{Scheme: "unix", Host: "client:1"}}
	peers := []url.URL{{Scheme: "unix", Host: "peer:1"}}
	config.ListenClientUrls, config.AdvertiseClientUrls = clients, clients
	config.ListenPeerUrls, config.AdvertisePeerUrls = peers, peers
	config.InitialCluster = config.InitialClusterFromName(config.Name)
	<-must(embed.StartEtcd(config)).Server.ReadyNotify()
	client := must(clientv3.New(clientv3.Config{Endpoints: []string{"unix://client:1"}}))
	write := func() int64 { return must(client.Put(context.Background(), "other", "")).Header.Revision }

	ask := func(what string, from int64) {
		ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
		defer cancel()
		stream := must(pb.NewWatchClient(client.ActiveConnection()).Watch(ctx))
		create := &pb.WatchCreateRequest{Key: []byte("watched"), StartRevision: from}
		stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}})
		must(stream.Recv())
		// Repeated, because a watch that still catches up gets no response either.
		go func() {
			request := &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}
			for stream.Send(&pb.WatchRequest{RequestUnion: request}) == nil {
				time.Sleep(200 * time.Millisecond)
			}
		}()
		if _, err := stream.Recv(); err != nil {
			fmt.Println(what + ": no response")
		} else {
			fmt.Println(what + ": progress")
		}
	}
	current := write()
	ask("from the current revision", current)
	ask("from the next revision", current+1)
	write()
	ask("from the next revision, after a write to another key", current+1)
}
END
expected='from the current revision: progress
from the next revision: no response
from the next revision, after a write to another key: progress'

go mod init measure 2> /dev/null
go get go.etcd.io/etcd/client/v3@v3.7.4 go.etcd.io/etcd/server/v3@v3.7.4 2> /dev/null
go mod tidy 2> /dev/null
seen=$(go run . "$folder/data")
echo "$seen"
[ "$seen" = "$expected" ] || { echo "the behaviour has changed" >&2; exit 1; }
