package main

import (
	"context"
	"errors"
	"io/fs"
	"log"
	"maps"
	"net"
	"os"
	"slices"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "novalet/supervisorv1"
)

// A table holds the node's endpoints and the addresses of all pods, streams them to the supervisors
// and collects their statuses.
type table struct {
	pb.UnimplementedSupervisorControlServer

	subnets []string

	mu        sync.Mutex
	endpoints map[string]*pb.Endpoint // by pod UID; replaced, never modified
	pods      podList
	slots     map[uint32]*slot
	changed   chan struct{} // closed and replaced on every change
}

// A slot is one connected supervisor instance.
type slot struct {
	disconnect context.CancelFunc
	statuses   map[string]*pb.EndpointStatus // by pod UID
}

// A view is the part of the table that supervisors receive.
type view struct {
	endpoints map[string]*pb.Endpoint
	pods      podList
	liveSlots uint32
}

// A condition tests the statuses of an endpoint. There is one for each connected supervisor, and
// it is nil if that supervisor has not reported yet.
type condition func([]*pb.EndpointStatus) bool

func newTable(subnets []string) *table {
	return &table{
		subnets:   subnets,
		endpoints: map[string]*pb.Endpoint{},
		slots:     map[uint32]*slot{},
		changed:   make(chan struct{}),
	}
}

// serve accepts supervisors on the control socket. The gRPC server needs no options.
func (t *table) serve(supervisor account) error {
	if err := os.Remove(controlSocket); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	listener, err := net.Listen("unix", controlSocket)
	if err != nil {
		return err
	}

	// The stream carries boot tokens. Under the agent's umask, only root and the socket's owner
	// have the write permission that connecting requires.
	if err := os.Chown(controlSocket, supervisor.uid, supervisor.gid); err != nil {
		return err
	}

	server := grpc.NewServer()
	pb.RegisterSupervisorControlServer(server, t)
	log.Printf("listening on %s", controlSocket)
	return server.Serve(listener)
}

// SyncEndpoints serves one supervisor until it disconnects, or another takes its slot.
func (t *table) SyncEndpoints(stream pb.SupervisorControl_SyncEndpointsServer) error {
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	hello := first.GetHello()
	if hello == nil || hello.Slot > 1 || hello.DedicatedWorkload != "" {
		return status.Error(codes.InvalidArgument, "expected the Hello of a shared supervisor")
	}

	log.Printf("slot %d connected", hello.Slot)
	defer log.Printf("slot %d disconnected", hello.Slot)

	ctx, disconnect := context.WithCancel(stream.Context())
	s := &slot{disconnect: disconnect, statuses: map[string]*pb.EndpointStatus{}}
	t.update(func() {
		if previous := t.slots[hello.Slot]; previous != nil {
			previous.disconnect()
		}
		t.slots[hello.Slot] = s
	})
	defer t.update(func() {
		if t.slots[hello.Slot] == s {
			delete(t.slots, hello.Slot)
		}
	})

	go t.receive(stream, hello.Slot, s)
	return t.send(ctx, stream)
}

// send keeps a supervisor up to date. There is no queue, so a slow one delays only itself.
func (t *table) send(ctx context.Context, stream pb.SupervisorControl_SyncEndpointsServer) error {
	var sent view
	var revision uint64
	addresses := addressFeed{subnets: t.subnets}
	for {
		current, changed := t.view()
		updates := diff(sent, current)

		// One part at a time, so that a large table does not delay the endpoints.
		part := addresses.next(current.pods)
		if part != nil {
			updates = append(updates, &pb.EndpointUpdate{Op: &pb.EndpointUpdate_Addresses{Addresses: part}})
		}

		for _, update := range updates {
			revision++
			update.Revision = revision
			update.LiveSlots = current.liveSlots
			if err := stream.Send(update); err != nil {
				return err
			}
		}
		sent = current
		if part != nil {
			continue
		}

		select {
		case <-changed:
		case <-ctx.Done():
			return nil
		}
	}
}

// diff returns the updates from one view to the next. A new stream starts from no live slots, so
// its first update is a snapshot.
func diff(from, to view) []*pb.EndpointUpdate {
	if from.liveSlots != to.liveSlots {
		snapshot := &pb.Snapshot{Endpoints: slices.Collect(maps.Values(to.endpoints)), SendsAddresses: true}
		return []*pb.EndpointUpdate{{Op: &pb.EndpointUpdate_Snapshot{Snapshot: snapshot}}}
	}

	var updates []*pb.EndpointUpdate
	for uid, e := range from.endpoints {
		if to.endpoints[uid] == nil {
			key := &pb.EndpointKey{PodUid: uid, Generation: e.Generation}
			updates = append(updates, &pb.EndpointUpdate{Op: &pb.EndpointUpdate_Remove{Remove: key}})
		}
	}
	for uid, e := range to.endpoints {
		if !proto.Equal(from.endpoints[uid], e) {
			updates = append(updates, &pb.EndpointUpdate{Op: &pb.EndpointUpdate_Upsert{Upsert: e}})
		}
	}
	return updates
}

func (t *table) receive(stream pb.SupervisorControl_SyncEndpointsServer, number uint32, s *slot) {
	defer s.disconnect()
	for {
		ack, err := stream.Recv()
		if err != nil {
			return
		}
		report := ack.GetStatus()
		if report == nil {
			continue
		}

		t.update(func() {
			if e := t.endpoints[report.PodUid]; e != nil && e.Generation == report.Generation {
				s.statuses[e.PodUid] = report
				log.Printf("%s: slot %d reports %s %s", e.PodUid, number, report.Phase, report.Message)
			}
		})
	}
}

func (t *table) upsert(e *pb.Endpoint) {
	t.update(func() { t.endpoints[e.PodUid] = proto.CloneOf(e) })
}

func (t *table) remove(uid string) {
	t.update(func() {
		delete(t.endpoints, uid)
		for _, s := range t.slots {
			delete(s.statuses, uid)
		}
	})
}

// await blocks until a pod's statuses meet the condition, or the context ends.
func (t *table) await(ctx context.Context, uid string, isMet condition) error {
	for {
		t.mu.Lock()
		var statuses []*pb.EndpointStatus
		for _, s := range t.slots {
			statuses = append(statuses, s.statuses[uid])
		}
		changed := t.changed
		t.mu.Unlock()

		if isMet(statuses) {
			return nil
		}

		select {
		case <-changed:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// view returns the current view, and a channel that is closed on the next change.
func (t *table) view() (view, <-chan struct{}) {
	t.mu.Lock()
	defer t.mu.Unlock()

	return view{endpoints: maps.Clone(t.endpoints), pods: t.pods, liveSlots: uint32(len(t.slots))}, t.changed
}

func (t *table) update(change func()) {
	t.mu.Lock()
	defer t.mu.Unlock()

	change()
	close(t.changed)
	t.changed = make(chan struct{})
}

// anyReports is met once one supervisor reports one of the phases.
func anyReports(phases ...pb.Phase) condition {
	return func(statuses []*pb.EndpointStatus) bool {
		return slices.ContainsFunc(statuses, func(s *pb.EndpointStatus) bool {
			return slices.Contains(phases, s.GetPhase())
		})
	}
}

// allDrained needs at least one supervisor, because a disconnected one may still be serving.
func allDrained(statuses []*pb.EndpointStatus) bool {
	for _, s := range statuses {
		if s.GetPhase() != pb.Phase_DRAINED {
			return false
		}
	}
	return len(statuses) > 0
}
