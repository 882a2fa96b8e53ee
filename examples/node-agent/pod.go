package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/protobuf/proto"

	pb "novalet/supervisorv1"
)

const (
	defaultDrainTimeoutMs = 10_000
	// drainMargin is the time allowed for a supervisor to report the end of a drain.
	drainMargin = 2 * time.Second
)

// A pod is one boot of a spec. Only its worker uses it.
type pod struct {
	node     *node
	spec     *spec
	endpoint *pb.Endpoint
}

func newPod(n *node, s *spec) *pod {
	e := proto.CloneOf(s.endpoint)
	e.Generation = nextGeneration()
	e.BootToken = make([]byte, 16)
	rand.Read(e.BootToken)

	if e.DrainTimeoutMs == nil {
		e.DrainTimeoutMs = proto.Uint32(defaultDrainTimeoutMs)
	}
	return &pod{node: n, spec: s, endpoint: e}
}

// nextGeneration returns the machine's uptime in milliseconds. No supervisor can have seen a
// higher generation, even if the agent has lost its state.
func nextGeneration() uint64 {
	var uptime unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &uptime); err != nil {
		panic(err)
	}
	return uint64(time.Duration(uptime.Nano()).Milliseconds())
}

// run takes the pod through its life. Cancelling the context drains it.
func (p *pod) run(ctx context.Context) {
	if err := p.serve(ctx); err != nil && ctx.Err() == nil {
		p.logf("failed: %v", err)
	}

	// The address stays reserved until nothing of this pod is left.
	for err := p.stop(); err != nil; err = p.stop() {
		p.logf("failed to stop: %v", err)
		time.Sleep(5 * time.Second)
	}
}

// serve returns when the pod must stop. A pod recovered from a previous agent keeps running only
// if it had become READY.
func (p *pod) serve(parent context.Context) error {
	switch p.endpoint.State {
	case pb.State_PENDING, pb.State_DRAINING:
		return errors.New("interrupted by a restart of the agent")
	case pb.State_STATE_UNSPECIFIED:
		if err := p.boot(parent); err != nil {
			return err
		}
	}

	ctx, cancel := context.WithCancelCause(parent)
	defer cancel(nil)
	go p.sandbox().watch(ctx, cancel)

	if p.endpoint.State == pb.State_PENDING {
		if err := p.start(ctx); err != nil {
			return err
		}
	}

	// READY only asks the supervisors to listen. SERVING confirms that one does.
	if err := p.await(ctx, anyReports(pb.Phase_SERVING)); err != nil {
		return err
	}
	p.logf("running")

	<-ctx.Done()
	return context.Cause(ctx)
}

// boot creates the sandbox, announces it to both kinds of supervisor and configures its guest.
func (p *pod) boot(ctx context.Context) error {
	// Save first, so that the next agent can clean up after a crash at any later step.
	p.endpoint.State = pb.State_PENDING
	if err := p.save(); err != nil {
		return err
	}

	// Supervisors create the guest's sockets here.
	owner := account{uid: 0, gid: p.node.supervisor.gid}
	if err := makeDir(p.socketDir(), owner, os.ModeSetgid|0o770); err != nil {
		return err
	}
	if err := registerSVID(p.spec); err != nil {
		return err
	}
	if err := p.deriveDependencies(); err != nil {
		return err
	}

	if err := p.sandbox().create(p.endpoint); err != nil {
		return err
	}

	// The supervisors must know the boot token before the guest presents it.
	if err := p.announce(pb.State_PENDING); err != nil {
		return err
	}
	if err := p.node.writeSyscallEndpoints(); err != nil {
		return err
	}

	// If this fails, another process may have configured the guest. Its app must never start.
	return p.pushGuestConfig(ctx)
}

// start runs the app, and takes the endpoint from PENDING to READY.
func (p *pod) start(ctx context.Context) error {
	// With the route and the flows in place, the app can call out while it starts.
	if err := p.await(ctx, anyReports(pb.Phase_SVID_READY, pb.Phase_HEALTHY)); err != nil {
		return err
	}
	if err := addRoute(p.endpoint.WorkloadIp); err != nil {
		return err
	}
	if err := p.node.bridge.apply(p.endpoint.WorkloadIp, "starting"); err != nil {
		return err
	}

	if err := p.awaitSyscallSupervisor(ctx); err != nil {
		return err
	}
	if err := p.sandbox().startApp(p.appCommand(), p.appEnv()); err != nil {
		return err
	}

	if err := p.await(ctx, anyReports(pb.Phase_HEALTHY)); err != nil {
		return err
	}
	if err := p.node.bridge.apply(p.endpoint.WorkloadIp, "ready"); err != nil {
		return err
	}
	return p.announce(pb.State_READY)
}

// stop drains the pod and releases its resources. Every step can be repeated, and a failure of the
// switch or of SPIRE does not keep the app running.
func (p *pod) stop() error {
	err := errors.Join(p.drain(), p.sandbox().destroy())

	// Open connections would hang if the route went first.
	p.node.table.remove(p.endpoint.PodUid)
	err = errors.Join(err,
		p.node.writeSyscallEndpoints(),
		deleteRoute(p.endpoint.WorkloadIp),
		p.node.bridge.release(p.endpoint.WorkloadIp),
		unregisterSVID(p.spec),
		os.RemoveAll(p.socketDir()),
	)
	if err != nil {
		return err
	}
	p.logf("removed")

	// Clients may still retry this address. The saved state reserves it across a restart.
	time.Sleep(*cooldown)
	return os.RemoveAll(p.statePath())
}

func (p *pod) drain() error {
	if current, _ := p.node.table.view(); current.endpoints[p.endpoint.PodUid] == nil {
		return nil
	}

	flowsErr := p.node.bridge.apply(p.endpoint.WorkloadIp, "draining")
	if err := p.announce(pb.State_DRAINING); err != nil {
		return err
	}

	timeout := time.Duration(p.endpoint.GetDrainTimeoutMs()) * time.Millisecond
	ctx, cancel := context.WithTimeout(context.Background(), timeout+drainMargin)
	defer cancel()

	if p.await(ctx, allDrained) != nil {
		p.logf("the supervisors did not confirm the drain")
	}
	return flowsErr
}

// announce saves a new state, and then sends it to the supervisors.
func (p *pod) announce(state pb.State) error {
	p.endpoint.State = state
	if err := p.save(); err != nil {
		return fmt.Errorf("saving the state: %w", err)
	}

	p.logf("%s", state)
	p.node.table.upsert(p.endpoint)
	return nil
}

func (p *pod) await(ctx context.Context, isMet condition) error {
	return p.node.table.await(ctx, p.endpoint.PodUid, isMet)
}

func (p *pod) sandbox() sandbox {
	name := "pod-" + p.endpoint.PodUid
	if p.spec.image != "" {
		return kataSandbox{runtime: p.node.runtime, name: name, image: p.spec.image}
	}
	return netnsSandbox{node: p.node, name: name, socketDir: p.socketDir()}
}

func (p *pod) socketDir() string {
	return filepath.Join(guestRoot, p.endpoint.PodUid)
}

func (p *pod) logf(format string, args ...any) {
	log.Printf("%s: %s", p.endpoint.PodUid, fmt.Sprintf(format, args...))
}
