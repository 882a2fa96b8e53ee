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

// A sandbox is the place where a pod's guest and app run.
type sandbox interface {
	// create starts the guest, which then waits for its configuration, and sets the backend.
	create(e *pb.Endpoint) error
	// guestSettings returns the keys of guest.json that depend on the sandbox.
	guestSettings() object
	startApp(command, env []string) error
	// watch reports the exit of the guest or the app.
	watch(ctx context.Context, report context.CancelCauseFunc)
	// destroy succeeds if there is no sandbox.
	destroy() error
}

// A netnsSandbox stands in for a Kata VM, so that the example runs on any Linux host. It is a network
// namespace with only lo, in which nova-init waits for its configuration as it does under Kata.
//
// It is not a security boundary; see kata.go for one that is.
type netnsSandbox struct {
	node      *node
	name      string
	socketDir string
}

func (s netnsSandbox) create(e *pb.Endpoint) error {
	backend := &pb.HybridVsock{File: "v.sock"}

	if err := run("ip", "netns", "add", s.name); err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(s.hostsFile()), 0o755); err != nil {
		return err
	}
	if err := makeDir(s.linkDir(), account{uid: 0, gid: relayUID}, 0o770); err != nil {
		return err
	}

	// This takes the place of the VMM's vsock device. Like Kata's VMM, it runs as root.
	mux := []string{s.node.program("nova-agent"), "mux", "--guest", s.linkDir()}
	mux = append(mux, "--socket", filepath.Join(s.socketDir, backend.File))
	for _, port := range []int{slot0Port, slot1Port, syscallPort} {
		mux = append(mux, "--host-port", strconv.Itoa(port))
	}
	if err := s.spawn(root, mux, nil); err != nil {
		return err
	}

	e.Backend = &pb.Endpoint_Hybrid{Hybrid: backend}

	source := fmt.Sprintf("unix:%s/guest_%d", s.linkDir(), pushPort)
	return s.spawn(root, []string{s.node.program("nova-init"), "--config", source}, nil)
}

func (s netnsSandbox) startApp(command, env []string) error {
	return s.spawn(account{uid: appUID, gid: appUID}, command, env)
}

func (s netnsSandbox) watch(ctx context.Context, report context.CancelCauseFunc) {
	for ctx.Err() == nil {
		if _, err := os.Stat(s.exitFile()); err == nil {
			report(fmt.Errorf("the sandbox has exited; see %s", s.logFile()))
		}
		time.Sleep(pollInterval)
	}
}

func (s netnsSandbox) destroy() error {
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
func (s netnsSandbox) spawn(user account, command, env []string) error {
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

func (s netnsSandbox) guestSettings() object {
	link := object{"unix": object{"dir": s.linkDir()}}
	return object{"link": link, "framed": true, "hosts_file": s.hostsFile()}
}

// hostsFile is the file that `ip netns exec` mounts on /etc/hosts.
func (s netnsSandbox) hostsFile() string { return filepath.Join("/etc/netns", s.name, "hosts") }
func (s netnsSandbox) linkDir() string   { return filepath.Join(stateDir, s.name+".link") }
func (s netnsSandbox) exitFile() string  { return filepath.Join(stateDir, s.name+".exited") }
func (s netnsSandbox) logFile() string   { return filepath.Join(stateDir, s.name+".log") }
