package main

import (
	"bytes"
	"context"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"maps"
	"os/exec"
	"path/filepath"
	"strconv"
	"time"

	"google.golang.org/protobuf/encoding/protojson"

	pb "novalet/supervisorv1"
)

// The vsock ports of a guest's link.
const (
	slot0Port   = 15001
	slot1Port   = 15002
	syscallPort = 15010
	pushPort    = 15079
	relayPort   = 15080
)

const proxyPort = 3128

// An object is a JSON object. The schemas in share/nova-runtime/schemas define the keys.
type object = map[string]any

// pushGuestConfig sends guest.json to nova-init, and returns once the relay is running.
func (p *pod) pushGuestConfig(ctx context.Context) error {
	e := p.endpoint

	ingress := []object{}
	for _, port := range e.Ports {
		ingress = append(ingress, object{"tcp": port.TargetPort})
	}
	dependencies := []object{}
	for _, d := range e.Dependencies {
		dependencies = append(dependencies, object{"host": d.Host, "port": d.Port, "guest_ip": d.GuestIp})
	}

	settings := object{
		"workload":     e.WorkloadId,
		"workload_ip":  e.WorkloadIp,
		"boot_token":   hex.EncodeToString(e.BootToken),
		"host_ports":   []int{slot0Port, slot1Port},
		"guest_port":   relayPort,
		"proxy_port":   proxyPort,
		"relay_uid":    relayUID,
		"ingress":      ingress,
		"dependencies": dependencies,
		"capture":      p.spec.capture,
		"syscalls":     e.ImageDigest != "",
	}
	maps.Copy(settings, p.sandbox().guestSettings())

	config, err := json.Marshal(settings)
	if err != nil {
		return err
	}

	guest := fmt.Sprintf("--cid=%d", e.GetVsockCid())
	if hybrid := e.GetHybrid(); hybrid != nil {
		guest = "--socket=" + filepath.Join(p.socketDir(), hybrid.File)
	}

	// The token goes through a pipe, because any user can read a command line.
	push := exec.CommandContext(ctx, "nova-agent", "guest", "push", guest)
	push.Stdin = bytes.NewReader(config)
	_, err = output(push)
	return err
}

// deriveDependencies gives the pod a local address for each destination of its egress rules.
func (p *pod) deriveDependencies() error {
	if !p.spec.deriveDependencies {
		return nil
	}

	workload := tenantOf(p.endpoint) + "/" + p.endpoint.WorkloadId
	text, err := output(exec.Command("nova-supervisor", "dependencies", "--json", workload))
	if err != nil {
		return err
	}

	var derived pb.Endpoint
	err = protojson.UnmarshalOptions{DiscardUnknown: true}.Unmarshal(text, &derived)
	p.endpoint.Dependencies = derived.Dependencies
	return err
}

func (p *pod) appEnv() []string {
	proxy := fmt.Sprintf("http://127.0.0.1:%d", proxyPort)
	local := "localhost,127.0.0.1," + p.endpoint.WorkloadIp

	return []string{
		"HTTP_PROXY=" + proxy, "http_proxy=" + proxy,
		"HTTPS_PROXY=" + proxy, "https_proxy=" + proxy,
		"NO_PROXY=" + local, "no_proxy=" + local,
		"NOVA_WORKLOAD_IP=" + p.endpoint.WorkloadIp,
	}
}

// appCommand starts an app that has an image digest through nova-shim, which applies its syscall profile.
func (p *pod) appCommand() []string {
	if p.endpoint.ImageDigest == "" {
		return p.spec.command
	}

	shim := []string{p.node.program("nova-shim"), "exec", "--forwarder-uid", strconv.Itoa(relayUID), "--"}
	return append(shim, p.spec.command...)
}

// writeSyscallEndpoints lists the pods that have an image digest for the syscall supervisor, which
// reads a file instead of the control stream.
func (n *node) writeSyscallEndpoints() error {
	// Without the lock, an older list could replace a newer one.
	n.syscallsMu.Lock()
	defer n.syscallsMu.Unlock()

	current, _ := n.table.view()
	entries := []object{}
	for _, e := range current.endpoints {
		if e.ImageDigest == "" {
			continue
		}

		hybrid := e.GetHybrid()
		entries = append(entries, object{
			"workload_id":  e.WorkloadId,
			"tenant":       tenantOf(e),
			"pod_uid":      e.PodUid,
			"generation":   e.Generation,
			"workload_ip":  e.WorkloadIp,
			"image_digest": e.ImageDigest,
			"boot_token":   hex.EncodeToString(e.BootToken),
			"backend":      object{"hybrid": object{"file": hybrid.File, "vmm_uid": hybrid.VmmUid}},
		})
	}
	return writePrivateJSON(syscallEndpointsFile, n.syscalls, object{"endpoints": entries})
}

// awaitSyscallSupervisor blocks until the syscall supervisor has accepted the pod's guest.
func (p *pod) awaitSyscallSupervisor(ctx context.Context) error {
	if p.endpoint.ImageDigest == "" {
		return nil
	}

	for ctx.Err() == nil {
		text, err := output(exec.Command("nova-syscall-supervisor", "profiles", "--json"))
		if err != nil {
			return err
		}

		var guests []struct {
			PodUID    string `json:"pod_uid"`
			Connected bool   `json:"connected"`
		}
		if err := json.Unmarshal(text, &guests); err != nil {
			return err
		}
		for _, guest := range guests {
			if guest.PodUID == p.endpoint.PodUid && guest.Connected {
				return nil
			}
		}

		time.Sleep(pollInterval)
	}
	return context.Cause(ctx)
}
