package main

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"strconv"
	"strings"
	"sync"

	cri "k8s.io/cri-api/pkg/apis/runtime/v1"
)

// A node holds the things that all pods share.
type node struct {
	table      *table
	bridge     *bridge                  // nil without Open vSwitch
	runtime    cri.RuntimeServiceClient // nil without -cri
	libDir     string                   // such as /usr/lib/nova
	supervisor account
	syscalls   account
	syscallsMu sync.Mutex
}

type account struct{ uid, gid int }

var root = account{}

func newNode() (*node, error) {
	subnets, err := parseSubnets(*subnetList)
	if err != nil {
		return nil, err
	}
	n := &node{table: newTable(subnets)}

	program, err := exec.LookPath("nova-agent")
	if err != nil {
		return nil, fmt.Errorf("%w; install nova first", err)
	}
	if program, err = filepath.EvalSymlinks(program); err != nil {
		return nil, err
	}
	n.libDir = filepath.Dir(program)

	if n.supervisor, err = lookUpAccount(supervisorUser); err != nil {
		return nil, err
	}
	if n.syscalls, err = lookUpAccount(syscallUser); err != nil {
		return nil, err
	}

	if *criSocket != "" {
		if n.runtime, err = dialRuntime(*criSocket); err != nil {
			return nil, err
		}
	}

	if *switchFile != "" {
		n.bridge, err = openBridge(*switchFile, filepath.Join(n.libDir, "../../share/nova-runtime/ovs"))
	}
	return n, err
}

func (n *node) program(name string) string {
	return filepath.Join(n.libDir, name)
}

// addRoute lets the supervisors bind a workload's address (AnyIP).
func addRoute(ip string) error {
	return run("ip", "-n", supervisorNetns, "route", "replace", "local", ip, "dev", "lo", "table", "local")
}

// deleteRoute succeeds if there is no route.
func deleteRoute(ip string) error {
	return run("ip", "-n", supervisorNetns, "route", "flush", ip, "dev", "lo", "table", "local")
}

// registerSVID creates the entry by which the supervisors obtain the pod's SVID.
func registerSVID(s *spec) error {
	if *spireParent == "" {
		return nil
	}

	e := s.endpoint
	return run("spire-server", "entry", "create", "-socketPath", *spireSocket,
		"-entryID", "nova-"+e.PodUid, "-parentID", *spireParent, "-spiffeID", e.SpiffeId,
		"-selector", "nova:pod_uid:"+e.PodUid, "-dns", e.WorkloadId+"."+tenantOf(e)+".nova")
}

// unregisterSVID succeeds if there is no entry.
func unregisterSVID(s *spec) error {
	if *spireParent == "" {
		return nil
	}

	entry := "nova-" + s.endpoint.PodUid
	err := run("spire-server", "entry", "delete", "-socketPath", *spireSocket, "-entryID", entry)
	if err != nil && strings.Contains(err.Error(), "NotFound") {
		return nil
	}
	return err
}

func lookUpAccount(name string) (account, error) {
	u, err := user.Lookup(name)
	if err != nil {
		return account{}, fmt.Errorf("%w; run systemd-sysusers nova.conf", err)
	}

	uid, uidErr := strconv.Atoi(u.Uid)
	gid, gidErr := strconv.Atoi(u.Gid)
	return account{uid: uid, gid: gid}, errors.Join(uidErr, gidErr)
}

func makeDir(path string, owner account, mode os.FileMode) error {
	if err := os.Mkdir(path, 0o700); err != nil {
		return err
	}
	if err := os.Chown(path, owner.uid, owner.gid); err != nil {
		return err
	}
	return os.Chmod(path, mode)
}

func run(program string, args ...string) error {
	_, err := output(exec.Command(program, args...))
	return err
}

// output returns a command's standard output, or an error that includes its standard error.
func output(cmd *exec.Cmd) ([]byte, error) {
	var stderr bytes.Buffer
	cmd.Stderr = &stderr

	stdout, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("%s: %w: %s", cmd, err, bytes.TrimSpace(stderr.Bytes()))
	}
	return stdout, nil
}
