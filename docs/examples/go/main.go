// Uploads a library, and counts with its procedure. Each call counts exactly once, even if nodes fail.
//
// Usage, in the repository's root: count HOST:PORT,... KEY CALLS
package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	_ "google.golang.org/grpc/health" // Without this, gRPC ignores the config's health check.
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"

	cirrusv1 "cirrus/v1"
)

func main() {
	if len(os.Args) != 4 {
		log.Fatal("usage: count HOST:PORT,... KEY CALLS")
	}
	key := []byte(os.Args[2])
	calls := must(strconv.Atoi(os.Args[3]))

	connection := connect(strings.Split(os.Args[1], ","))
	defer connection.Close()
	procedures := cirrusv1.NewProceduresClient(connection)
	ids := newRequestIDs()
	ctx := context.Background() // The service config sets the deadlines.

	must(procedures.UploadLibrary(ctx, &cirrusv1.UploadLibraryRequest{
		Name:      "counters",
		Source:    must(os.ReadFile("docs/examples/counters.lua")),
		RequestId: ids.next(),
	}))

	for call := 0; call < calls; call++ {
		// A retry sends the same message, and so the same request id.
		response := must(procedures.Call(ctx, &cirrusv1.CallRequest{
			Procedure: "counters.incr",
			Key:       key,
			RequestId: ids.next(),
		}))
		fmt.Println(string(response.Result))
	}
}

// connect returns a connection that retries writes, so each of them must have a request id.
func connect(endpoints []string) *grpc.ClientConn {
	// If one DNS name has all addresses, dial "dns:///NAME:PORT" instead of using this resolver.
	var addresses []resolver.Address
	for _, endpoint := range endpoints {
		addresses = append(addresses, resolver.Address{Addr: endpoint})
	}
	nodes := manual.NewBuilderWithScheme("cirrus")
	nodes.InitialState(resolver.State{Addresses: addresses})

	config := must(os.ReadFile("proto/service-config-with-request-ids.json"))
	return must(grpc.Dial("cirrus:///localhost",
		grpc.WithResolvers(nodes),
		grpc.WithDefaultServiceConfig(string(config)),
		// Only pings reveal a node that hangs, since its connection stays open.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 2 * time.Second}),
		grpc.WithInsecure(),
	))
}

// requestIDs numbers writes that are sent one after the other. Each goroutine needs its own.
type requestIDs struct {
	clientID []byte
	sequence uint64
}

func newRequestIDs() *requestIDs {
	clientID := make([]byte, 16)
	must(rand.Read(clientID))
	return &requestIDs{clientID: clientID}
}

func (ids *requestIDs) next() *cirrusv1.RequestId {
	ids.sequence++
	return &cirrusv1.RequestId{
		ClientId:          ids.clientID,
		Sequence:          ids.sequence,
		AcknowledgedBelow: ids.sequence,
		SentAtMs:          uint64(time.Now().UnixMilli()),
	}
}

// must ends the program at an error.
func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
