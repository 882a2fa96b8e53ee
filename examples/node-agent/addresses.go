package main

import (
	"fmt"
	"net/netip"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "novalet/supervisorv1"
)

// maxPartEntries keeps each AddressUpdate short, so that no endpoint waits long behind one.
const maxPartEntries = 1000

// A podList holds the pods of all nodes, by a key that is unique to a pod and its address. It is
// replaced, never modified, and an unchanged pod keeps its pointer.
type podList map[string]*pb.Pod

// An addressFeed sends the address table to one supervisor: first all of it, and then its changes.
type addressFeed struct {
	subnets    []string
	sent       podList // nil until the table has begun
	isComplete bool
}

func parseSubnets(list string) ([]string, error) {
	if list == "" {
		return nil, nil
	}

	subnets := strings.Split(list, ",")
	for _, subnet := range subnets {
		if _, err := netip.ParsePrefix(subnet); err != nil {
			return nil, fmt.Errorf("-subnets: %w; write it as 10.64.1.0/24,10.64.2.0/24", err)
		}
	}
	return subnets, nil
}

// add lists the pod of a spec. A pod that names no node leaves its workload's name to DNS.
func (l podList) add(s *spec, isReady bool) {
	e := s.endpoint
	pod := &pb.Pod{
		Uid:        e.PodUid + "@" + e.WorkloadIp,
		Tenant:     tenantOf(e),
		WorkloadId: e.WorkloadId,
		Ips:        append([]string{e.WorkloadIp}, e.AdditionalIps...),
	}
	if s.node != "" {
		pod.Ready = proto.Bool(isReady)
	}
	l[pod.Uid] = pod
}

// setPods replaces the list, and wakes the streams if it has changed.
func (t *table) setPods(pods podList) {
	current, _ := t.view()

	hasChanged := len(pods) != len(current.pods)
	for key, pod := range pods {
		if proto.Equal(pod, current.pods[key]) {
			pods[key] = current.pods[key]
		} else {
			hasChanged = true
		}
	}

	if hasChanged {
		t.update(func() { t.pods = pods })
	}
}

// next returns the next update on the way to pods, or nil if the supervisor is up to date.
func (f *addressFeed) next(pods podList) *pb.AddressUpdate {
	update := &pb.AddressUpdate{}
	if f.sent == nil {
		f.sent = podList{}
		update.BeginsTable = true
		update.Subnets = &pb.Subnets{Cidrs: f.subnets}
	}

	// Additions come first, so that a reused address is never without a workload.
	entries := 0
	for key, pod := range pods {
		if entries < maxPartEntries && f.sent[key] != pod {
			update.UpsertPods = append(update.UpsertPods, pod)
			f.sent[key] = pod
			entries++
		}
	}
	for key := range f.sent {
		if entries < maxPartEntries && pods[key] == nil {
			update.RemovePods = append(update.RemovePods, key)
			delete(f.sent, key)
			entries++
		}
	}

	if f.isComplete && entries == 0 {
		return nil
	}
	if !f.isComplete && entries < maxPartEntries {
		update.EndsTable = true
		f.isComplete = true
	}
	return update
}
