// Takes the place of the package that etcd's integration tests start their clusters with. The names are those that
// the tests use; behind them are processes. A test that needs a name that is missing here is left out by build.py.
package integration

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	rpc "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/testutil"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.etcd.io/etcd/client/pkg/v3/types"
	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3rpc"
	"google.golang.org/grpc"

	"outside"
)

type TB = testutil.TB

const (
	ThroughProxy       = false
	RequestWaitTimeout = 5 * time.Second
	requestTimeout     = 20 * time.Second
	tickDuration       = 30 * time.Millisecond
	electionTicks      = 20
	patience           = 30 * time.Second
)

func fixture(name string) string { return filepath.Join(os.Getenv("FIXTURES"), name) }

var TestTLSInfo = transport.TLSInfo{CertFile: fixture("server.crt"), KeyFile: fixture("server.key.insecure"),
	TrustedCAFile: fixture("ca.crt"), ClientCertAuth: true}
var defaultTokenJWT = "jwt,sign-method=RS256,ttl=2s,pub-key=" + TestTLSInfo.CertFile + ",priv-key=" + TestTLSInfo.KeyFile

func MustAbsPath(name string) string { name, _ = filepath.Abs(name); return name }

func BeforeTest(t TB, _ ...int)    { os.Chdir(t.TempDir()) }
func WithoutGoLeakDetection() int { return 0 }

type ClusterConfig struct {
	Size, ClientMaxCallSendMsgSize, ClientMaxCallRecvMsgSize int
	MaxTxnOps, MaxRequestBytes, AuthTokenTTL                 uint
	QuotaBackendBytes                                        int64
	AuthToken                                                string
	ClientTLS                                                *transport.TLSInfo
	SkipCreatingClient, UseBridge                            bool
	WatchProgressNotifyInterval                              time.Duration
	// These have no effect.
	PeerTLS               *transport.TLSInfo
	UseTCP, UseIP, UseGRPC bool
	SnapshotCount, SnapshotCatchUpEntries uint64
	CorruptCheckTime time.Duration
	GRPCKeepAliveMinTime  time.Duration
}

// --- Members ---

type timing struct{ ElectionTicks int }

func (timing) ReqTimeout() time.Duration { return 7 * time.Second }

type member struct {
	timing
	ServerConfig  timing
	Name          string
	ClientTLSInfo *transport.TLSInfo
	DialOptions   []grpc.DialOption
	grpcURL       string
	index         int
	id            uint64
	down          atomic.Bool
	cluster       *cluster
	relay         *relay
	observer      *etcd.Client
}

func (m *member) GRPCURL() string    { return m.grpcURL }
func (m *member) ID() types.ID       { return types.ID(m.id) }
func (m *member) Bridge() *relay     { return m.relay }
func (m *member) Stop(TB)            { m.down.Store(true); m.cluster.servers.Do("stop", m.index) }
func (m *member) Terminate(t TB)     { m.Stop(t) }
func (m *member) WaitOK(t TB)        { m.cluster.waitLeader(t, []*member{m}) }
func (m *member) WaitStarted(t TB)   { m.WaitOK(t) }
func (m *member) StopNotify() <-chan time.Time { return time.After(0) } // Stop has waited
func (m *member) Restart(TB) error {
	m.cluster.servers.Do("start", m.index)
	m.down.Store(false)
	return nil
}

func (m *member) link(works bool, others []*member) {
	for _, other := range others {
		if other != m {
			m.cluster.servers.Do("link", m.index, other.index, works)
		}
	}
}
func (m *member) InjectPartition(_ TB, others ...*member)  { m.link(false, others) }
func (m *member) RecoverPartition(_ TB, others ...*member) { m.link(true, others) }
func (m *member) Pause()                                   { m.link(false, m.cluster.Members) }
func (m *member) Resume()                                  { m.link(true, m.cluster.Members) }

// status uses a new connection each time: an old one would wait out its pauses after a restart.
func (m *member) status() (*etcd.StatusResponse, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
	defer cancel()
	return m.observer.Status(ctx, m.grpcURL)
}

func (m *member) Metric(name string, labels ...string) (string, error) {
	page, err := http.Get("http://" + m.cluster.servers.Addresses[m.index] + ":2381/metrics")
	if err != nil {
		return "", err
	}
	defer page.Body.Close()
	text, err := io.ReadAll(page.Body)
	for _, line := range strings.Split(string(text), "\n") {
		matches := strings.HasPrefix(line, name)
		for _, label := range labels {
			matches = matches && strings.Contains(line, label)
		}
		if matches {
			return line[strings.LastIndex(line, " ")+1:], err
		}
	}
	fmt.Println("the stand-in finds no metric", name)
	return "", err
}

// --- Clients ---

func NewClient(_ testing.TB, config etcd.Config) (*etcd.Client, error) { return etcd.New(config) }

func connect(members ...*member) (*etcd.Client, error) {
	m := members[0]
	config := etcd.Config{DialTimeout: 10 * time.Second, DialOptions: append([]grpc.DialOption{grpc.WithBlock()}, m.DialOptions...)}
	config.MaxCallSendMsgSize = m.cluster.config.ClientMaxCallSendMsgSize
	config.MaxCallRecvMsgSize = m.cluster.config.ClientMaxCallRecvMsgSize
	for _, one := range members {
		config.Endpoints = append(config.Endpoints, one.grpcURL)
	}
	if m.ClientTLSInfo != nil {
		var err error
		if config.TLS, err = m.ClientTLSInfo.ClientConfig(); err != nil {
			return nil, err
		}
	}
	return etcd.New(config)
}

func NewClientV3(m *member) (*etcd.Client, error) { return connect(m) }

func mustConnect(m *member) *etcd.Client {
	client, err := connect(m)
	outside.Must(err)
	return client
}

type grpcAPI struct {
	Auth        rpc.AuthClient
	Cluster     rpc.ClusterClient
	Election    v3electionpb.ElectionClient
	KV          rpc.KVClient
	Lease       rpc.LeaseClient
	Lock        v3lockpb.LockClient
	Maintenance rpc.MaintenanceClient
	Watch       rpc.WatchClient
}

func toGRPC(client *etcd.Client) grpcAPI {
	c := client.ActiveConnection()
	return grpcAPI{rpc.NewAuthClient(c), rpc.NewClusterClient(c), v3electionpb.NewElectionClient(c), rpc.NewKVClient(c),
		rpc.NewLeaseClient(c), v3lockpb.NewLockClient(c), rpc.NewMaintenanceClient(c), rpc.NewWatchClient(c)}
}

func until(t TB, what string, holds func() bool) {
	for end := time.Now().Add(patience); !holds(); time.Sleep(50 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("the stand-in waits in vain for %s", what)
		}
	}
}

func WaitClientV3(t TB, kv etcd.KV) {
	until(t, "a read", func() bool {
		ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
		defer cancel()
		_, err := kv.Get(ctx, "any")
		return err == nil
	})
}

func factory(among []*member, made *[]*etcd.Client) func() *etcd.Client {
	var turn sync.Mutex
	return func() *etcd.Client {
		client := mustConnect(among[rand.Intn(len(among))])
		turn.Lock()
		defer turn.Unlock()
		*made = append(*made, client)
		return client
	}
}

func MakeSingleNodeClients(_ TB, c *ClusterV3, made *[]*etcd.Client) func() *etcd.Client {
	return factory(c.Members[:1], made)
}

func MakeMultiNodeClients(_ TB, c *ClusterV3, made *[]*etcd.Client) func() *etcd.Client {
	return factory(c.Members, made)
}

func CloseClients(_ TB, all []*etcd.Client) {
	for _, one := range all {
		if one != nil {
			one.Close()
		}
	}
}

// --- Clusters ---

type ClusterV3 struct{ *cluster }

type cluster struct {
	Members []*member
	clients []*etcd.Client
	config  ClusterConfig
	servers *outside.Servers
}

func NewClusterByConfig(_ TB, config *ClusterConfig) *cluster { return &cluster{config: *config} }

func NewClusterV3(t TB, config *ClusterConfig) *ClusterV3 {
	c := NewClusterByConfig(t, config)
	c.Launch(t)
	for _, m := range c.Members {
		if !config.SkipCreatingClient {
			c.clients = append(c.clients, mustConnect(m))
		}
	}
	return &ClusterV3{c}
}

func (c *cluster) Launch(t TB) {
	config := c.config
	progress := config.WatchProgressNotifyInterval
	if progress == 0 {
		progress = v3rpc.GetProgressReportInterval() // some tests set it in their own process
	}
	settings := map[string]interface{}{"size": config.Size, "progress_ms": progress.Milliseconds(),
		"quota": config.QuotaBackendBytes, "txn_ops": config.MaxTxnOps, "request_bytes": config.MaxRequestBytes,
		"token": config.AuthToken, "token_s": config.AuthTokenTTL}
	scheme := "http://"
	if tls := config.ClientTLS; tls != nil {
		scheme, settings["cert"], settings["key"], settings["ca"] = "https://", tls.CertFile, tls.KeyFile, tls.TrustedCAFile
	}
	c.servers = outside.Start(settings)
	for index, address := range c.servers.Addresses {
		m := &member{timing: timing{electionTicks}, Name: fmt.Sprint("m", index), index: index, cluster: c}
		m.grpcURL, m.ClientTLSInfo = scheme+address+":2379", config.ClientTLS
		if config.UseBridge || config.ClientTLS != nil { // the tests' certificates are for localhost
			m.relay = newRelay(address + ":2379")
			m.grpcURL = scheme + m.relay.door.Addr().String()
		}
		m.observer = mustConnect(m)
		until(t, "a status", func() bool {
			found, err := m.status()
			if err == nil {
				m.id = found.Header.MemberId
			}
			return err == nil
		})
		c.Members = append(c.Members, m)
	}
}

func (c *cluster) Terminate(t TB) {
	CloseClients(t, c.clients)
	for _, m := range c.Members {
		m.observer.Close()
		if m.relay != nil {
			m.relay.door.Close()
			m.relay.DropConnections()
		}
	}
	c.servers.End()
}

func (c *cluster) Client(i int) *etcd.Client               { return c.clients[i] }
func (c *cluster) RandClient() *etcd.Client                { return c.clients[rand.Intn(len(c.clients))] }
func (c *cluster) TakeClient(i int)                        { c.clients[i] = nil }
func (c *cluster) NewClientV3(i int) (*etcd.Client, error) { return connect(c.Members[i]) }
func (c *cluster) ClusterClient() (*etcd.Client, error)    { return connect(c.Members...) }
func (c *cluster) WaitLeader(t TB) int                     { return c.waitLeader(t, c.Members) }

// waitLeader returns the place in `among` of the leader that all of them name, or -1 if it is another member.
func (c *cluster) waitLeader(t TB, among []*member) int {
	var leader uint64
	until(t, "a leader", func() bool {
		named := map[uint64]bool{}
		for _, m := range among {
			if !m.down.Load() {
				found, err := m.status()
				if err != nil {
					return false
				}
				leader, named[found.Leader] = found.Leader, true
			}
		}
		for _, m := range c.Members {
			if m.id == leader && !m.down.Load() && len(named) == 1 {
				return len(among) == 1 || place(among, leader) >= 0
			}
		}
		return false
	})
	return place(among, leader)
}

func place(among []*member, id uint64) int {
	for i, m := range among {
		if m.id == id {
			return i
		}
	}
	return -1
}

type LazyCluster = *later

// later is a cluster that the first example starts.
type later struct {
	config  ClusterConfig
	cluster *ClusterV3
}

func NewLazyCluster() *later                               { return &later{config: ClusterConfig{Size: 1}} }
func NewLazyClusterWithConfig(config ClusterConfig) *later { return &later{config: config} }

func (l *later) EndpointsV3() []string {
	if l.cluster == nil {
		t, _ := testutil.NewTestingTBProthesis("examples")
		l.cluster = NewClusterV3(t, &l.config)
	}
	return l.cluster.Client(0).Endpoints()
}

func (l *later) Terminate() {
	if l.cluster != nil {
		l.cluster.Terminate(nil)
	}
}

// --- A relay between clients and a member, which the tests disturb ---

type relay struct {
	door         net.Listener
	open         sync.Map
	paused, deaf atomic.Bool
}

func newRelay(target string) *relay {
	door, err := net.Listen("tcp", "127.0.0.1:0")
	outside.Must(err)
	r := &relay{door: door}
	go func() {
		for {
			near, err := door.Accept()
			if errors.Is(err, net.ErrClosed) {
				return
			} else if err == nil {
				go r.serve(near, target)
			}
		}
	}()
	return r
}

func (r *relay) serve(near net.Conn, target string) {
	for r.paused.Load() {
		time.Sleep(5 * time.Millisecond)
	}
	far, err := net.Dial("tcp", target)
	if err != nil {
		near.Close()
		return
	}
	r.open.Store(near, far)
	go r.pass(near, far)
	r.pass(far, near)
	r.open.Delete(near)
}

func (r *relay) pass(from, to net.Conn) {
	defer from.Close()
	defer to.Close()
	for piece := make([]byte, 1<<16); ; {
		n, err := from.Read(piece)
		if !r.deaf.Load() {
			to.Write(piece[:n])
		}
		if err != nil {
			return
		}
	}
}

func (r *relay) DropConnections() {
	r.open.Range(func(near, far interface{}) bool {
		near.(net.Conn).Close()
		far.(net.Conn).Close()
		return true
	})
}
func (r *relay) PauseConnections()   { r.paused.Store(true) }
func (r *relay) UnpauseConnections() { r.paused.Store(false) }
func (r *relay) Blackhole()          { r.deaf.Store(true) }
func (r *relay) Unblackhole()        { r.deaf.Store(false); r.DropConnections() }
