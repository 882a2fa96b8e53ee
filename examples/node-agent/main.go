// Command novalet is an example node agent for nova-supervisor. See docs/node/protocol.md.
//
// Each file <pod UID>.json in the -pods directory places a pod. Changing the file restarts the
// pod, and removing it drains the pod. Pods keep running while the agent is down. With several
// nodes, every agent reads the same files, and each file names its node.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"log"
	"os"
	"path/filepath"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// These match the package's sample configuration in /etc/nova, and its systemd units.
const (
	controlSocket        = "/run/nova/novalet.sock"
	guestRoot            = "/run/nova/guests"
	syscallEndpointsFile = "/run/nova/syscall-endpoints.yaml"
	supervisorNetns      = "nova"
	supervisorUser       = "nova"
	syscallUser          = "nova-syscalls"
)

const (
	// stateDir outlives the agent but, like the pods, not the machine.
	stateDir     = "/run/novalet"
	pollInterval = 200 * time.Millisecond
)

var (
	podsDir     = flag.String("pods", "pods", "`directory` of pod files")
	nodeName    = flag.String("node", "", "`name` of this node in the pod files")
	subnetList  = flag.String("subnets", "", "delegated subnets of all nodes, as a comma-separated `list`")
	cooldown    = flag.Duration("cooldown", 5*time.Second, "delay before an address is reused")
	criSocket   = flag.String("cri", "", "containerd's `socket`, to run pods that have an image under Kata")
	switchFile  = flag.String("ovs", "", "JSON `file` that describes an Open vSwitch bridge")
	spireParent = flag.String("spire-parent", "", "register pods with SPIRE under this SPIFFE `ID`")
	spireSocket = flag.String("spire-socket", "/tmp/spire-server/private/api.sock", "SPIRE server `socket`")
)

// An agent starts and stops pods to match the pod files.
type agent struct {
	node *node
	pods map[string]*worker
	// specs holds the last result of readSpecs.
	specs map[string]*spec
	// invalid holds the text of each file that was rejected, so that it is reported once.
	invalid map[string]string
}

// A worker is the goroutine of one pod. The pod owns its address until the worker is done.
type worker struct {
	spec  *spec
	drain context.CancelFunc
	done  chan struct{}
}

func main() {
	flag.Parse()
	log.SetFlags(log.Ltime)
	unix.Umask(0o022)

	if err := runAgent(); err != nil {
		log.Fatal(err)
	}
}

func runAgent() error {
	if err := lockStateDir(); err != nil {
		return fmt.Errorf("locking %s: %w; run one agent, as root", stateDir, err)
	}

	node, err := newNode()
	if err != nil {
		return err
	}
	a := &agent{node: node, pods: map[string]*worker{}, invalid: map[string]string{}}

	// A supervisor closes every endpoint that its snapshot lacks, so recover before listening.
	pods, err := recoverPods(node)
	if err != nil {
		return err
	}
	for _, p := range pods {
		a.startWorker(p)
	}

	// The first address table replaces that of the previous agent, so it must be complete as well.
	a.reconcile()

	go func() {
		for range time.Tick(pollInterval) {
			a.reconcile()
		}
	}()
	return node.table.serve(node.supervisor)
}

// lockStateDir takes a lock that lasts until the process exits.
func lockStateDir() error {
	if err := os.MkdirAll(stateDir, 0o755); err != nil {
		return err
	}

	// Whoever can open the file can hold the lock.
	fd, err := unix.Open(stateDir+"/lock", unix.O_CREAT|unix.O_RDONLY|unix.O_CLOEXEC, 0o600)
	if err != nil {
		return err
	}
	return unix.Flock(fd, unix.LOCK_EX|unix.LOCK_NB)
}

func (a *agent) reconcile() {
	specs, err := a.readSpecs()
	if err != nil {
		log.Fatalf("reading the pod files: %v; check -pods", err)
	}

	addressInUse := map[string]bool{}
	for uid, w := range a.pods {
		if specs[uid] == nil || specs[uid].text != w.spec.text {
			w.drain()
		}

		select {
		case <-w.done:
			delete(a.pods, uid)
		default:
			addressInUse[w.spec.endpoint.WorkloadIp] = true
		}
	}

	a.listPods(specs)

	for uid, s := range specs {
		if s.isLocal() && a.pods[uid] == nil && !addressInUse[s.endpoint.WorkloadIp] {
			addressInUse[s.endpoint.WorkloadIp] = true
			a.startWorker(newPod(a.node, s))
		}
	}
}

// listPods publishes the addresses of all pods. This node's stay listed until they have stopped.
// The files do not say when another node's pod is ready or has stopped, as a real platform would.
// Supervisors skip a replica that refuses, and the subnets cover one that is still draining.
func (a *agent) listPods(specs map[string]*spec) {
	pods := podList{}
	for _, w := range a.pods {
		pods.add(w.spec, false)
	}
	for _, s := range specs {
		pods.add(s, true)
	}
	a.node.table.setPods(pods)
}

// readSpecs returns the desired pods of all nodes by UID. An invalid file leaves its pod as it is.
func (a *agent) readSpecs() (map[string]*spec, error) {
	files, err := os.ReadDir(*podsDir)
	if err != nil {
		return nil, err
	}

	specs := map[string]*spec{}
	for _, file := range files {
		uid, isPod := strings.CutSuffix(file.Name(), ".json")
		if !isPod {
			continue
		}

		text, err := os.ReadFile(filepath.Join(*podsDir, file.Name()))
		if errors.Is(err, fs.ErrNotExist) {
			continue
		} else if err != nil {
			return nil, err
		}

		s, err := parseSpec(uid, string(text))
		if err == nil {
			specs[uid] = s
			continue
		}

		if a.invalid[uid] != string(text) {
			a.invalid[uid] = string(text)
			log.Printf("%s is invalid: %v", file.Name(), err)
		}
		if w := a.pods[uid]; w != nil {
			specs[uid] = w.spec
		} else if previous := a.specs[uid]; previous != nil && !previous.isLocal() {
			specs[uid] = previous
		}
	}

	a.specs = specs
	return specs, nil
}

func (a *agent) startWorker(p *pod) {
	ctx, drain := context.WithCancel(context.Background())
	w := &worker{spec: p.spec, drain: drain, done: make(chan struct{})}
	a.pods[p.endpoint.PodUid] = w

	go func() {
		defer close(w.done)
		p.run(ctx)
	}()
}
