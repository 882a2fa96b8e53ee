package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	pb "novalet/supervisorv1"
)

const (
	relayUID = 64001
	appUID   = 64002

	stopTimeout = 10 * time.Second
)

// A sandbox stands in for a Kata VM, so that the example runs on any Linux host. It is a network
// namespace with only lo, in which nova-init waits for its configuration as it does under Kata.
//
// It is not a security boundary. Replace this file with calls to your container runtime; see
// docs/node/kata.md.
type sandbox struct {
	node      *node
	name      string
	socketDir string
}

// create corresponds to the CRI's RunPodSandbox, followed by `nova-agent guest locate`.
func (s sandbox) create() (*pb.HybridVsock, error) {
	backend := &pb.HybridVsock{File: "v.sock"}

	if err := run("ip", "netns", "add", s.name); err != nil {
		return nil, err
	}
	if err := os.MkdirAll(filepath.Dir(s.hostsFile()), 0o755); err != nil {
		return nil, err
	}
	if err := makeDir(s.linkDir(), account{uid: 0, gid: relayUID}, 0o770); err != nil {
		return nil, err
	}

	// This takes the place of the VMM's vsock device. Like Kata's VMM, it runs as root.
	mux := []string{s.node.program("nova-agent"), "mux", "--guest", s.linkDir()}
	mux = append(mux, "--socket", filepath.Join(s.socketDir, backend.File))
	for _, port := range []int{slot0Port, slot1Port, syscallPort} {
		mux = append(mux, "--host-port", strconv.Itoa(port))
	}
	if err := s.spawn(root, mux, nil); err != nil {
		return nil, err
	}

	source := fmt.Sprintf("unix:%s/guest_%d", s.linkDir(), pushPort)
	return backend, s.spawn(root, []string{s.node.program("nova-init"), "--config", source}, nil)
}

// startApp corresponds to CreateContainer and StartContainer.
func (s sandbox) startApp(command, env []string) error {
	return s.spawn(account{uid: appUID, gid: appUID}, command, env)
}

// watch reports the exit of any of the sandbox's programs.
func (s sandbox) watch(ctx context.Context, report context.CancelCauseFunc) {
	for ctx.Err() == nil {
		if _, err := os.Stat(s.exitFile()); err == nil {
			report(fmt.Errorf("the sandbox has exited; see %s", s.logFile()))
		}
		time.Sleep(pollInterval)
	}
}

// destroy corresponds to StopPodSandbox and RemovePodSandbox.
func (s sandbox) destroy() error {
	if _, err := os.Stat(filepath.Join("/run/netns", s.name)); errors.Is(err, fs.ErrNotExist) {
		return nil
	}

	deadline := time.Now().Add(stopTimeout)
	for signal := syscall.SIGTERM; ; {
		pids, err := output(exec.Command("ip", "netns", "pids", s.name))
		if err != nil {
			return err
		} else if len(pids) == 0 {
			break
		}

		for field := range strings.FieldsSeq(string(pids)) {
			if pid, err := strconv.Atoi(field); err == nil {
				// The process may have exited in the meantime.
				_ = syscall.Kill(pid, signal)
			}
		}
		time.Sleep(pollInterval)

		signal = 0
		if time.Now().After(deadline) {
			signal = syscall.SIGKILL
		}
	}

	return errors.Join(
		os.RemoveAll(s.linkDir()),
		os.RemoveAll(s.exitFile()),
		os.RemoveAll(filepath.Dir(s.hostsFile())),
		run("ip", "netns", "delete", s.name),
	)
}

// spawn starts a program that outlives the agent. A shell records its exit.
func (s sandbox) spawn(user account, command, env []string) error {
	logFile, err := os.OpenFile(s.logFile(), os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		return err
	}
	defer logFile.Close()

	args := []string{"netns", "exec", s.name, "sh", "-c", `"$@"; : > "$0"`, s.exitFile()}
	args = append(args, "setpriv", "--reuid", strconv.Itoa(user.uid), "--regid", strconv.Itoa(user.gid))
	args = append(args, "--clear-groups", "--no-new-privs", "--")

	cmd := exec.Command("ip", append(args, command...)...)
	cmd.Dir = "/"
	cmd.Env = append(env, "PATH=/usr/local/bin:/usr/bin:/bin")
	cmd.Stdout = logFile
	cmd.Stderr = logFile
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	if err := cmd.Start(); err != nil {
		return err
	}

	go cmd.Wait()
	return nil
}

// link returns the "link" of guest.json. In a VM, it is {"vsock": {"host_cid": 2}}.
func (s sandbox) link() object {
	return object{"unix": object{"dir": s.linkDir()}}
}

// hostsFile is the file that `ip netns exec` mounts on /etc/hosts.
func (s sandbox) hostsFile() string { return filepath.Join("/etc/netns", s.name, "hosts") }
func (s sandbox) linkDir() string   { return filepath.Join(stateDir, s.name+".link") }
func (s sandbox) exitFile() string  { return filepath.Join(stateDir, s.name+".exited") }
func (s sandbox) logFile() string   { return filepath.Join(stateDir, s.name+".log") }
