package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	cri "k8s.io/cri-api/pkg/apis/runtime/v1"

	pb "novalet/supervisorv1"
)

const (
	// runtimeHandler is the name in the package's kata/containerd.toml.
	runtimeHandler = "nova"
	// nameLabel identifies a pod's sandbox, also for the next agent.
	nameLabel     = "novalet/name"
	watchInterval = time.Second
	// maxLogBytes keeps an app from filling /run. Without a kubelet, nothing rotates its log.
	maxLogBytes = 1 << 20
)

// A kataSandbox is a Kata VM, which containerd starts through the CRI. See docs/node/kata.md.
type kataSandbox struct {
	runtime cri.RuntimeServiceClient
	name    string
	image   string
}

func dialRuntime(socket string) (cri.RuntimeServiceClient, error) {
	conn, err := grpc.NewClient("unix:"+socket, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return nil, err
	}

	runtime := cri.NewRuntimeServiceClient(conn)
	if _, err := runtime.Version(context.Background(), &cri.VersionRequest{}); err != nil {
		return nil, fmt.Errorf("%w; start containerd, or correct -cri", err)
	}
	return runtime, nil
}

// create keeps the pod file's address. Under a kubelet, use the one that nova-cni assigned instead.
func (s kataSandbox) create(e *pb.Endpoint) error {
	if err := s.writeHostsFile(e.Dependencies); err != nil {
		return err
	}

	request := &cri.RunPodSandboxRequest{Config: s.config(), RuntimeHandler: runtimeHandler}
	response, err := s.runtime.RunPodSandbox(context.Background(), request)
	if err != nil {
		return err
	}

	text, err := output(exec.Command("nova-agent", "guest", "locate", response.PodSandboxId, "--json"))
	if err != nil {
		return err
	}

	var guest struct{ CID uint32 }
	if err := json.Unmarshal(text, &guest); err != nil {
		return err
	} else if guest.CID == 0 {
		return errors.New("the VM has no CID; configure Kata to use QEMU")
	}

	e.Backend = &pb.Endpoint_VsockCid{VsockCid: guest.CID}
	return nil
}

func (s kataSandbox) guestSettings() object {
	return object{"link": object{"vsock": object{"host_cid": 2}}, "framed": true}
}

func (s kataSandbox) startApp(command, env []string) error {
	ctx := context.Background()
	sandboxes, err := s.list()
	if err != nil {
		return err
	} else if len(sandboxes) != 1 {
		return errors.New("the sandbox has been removed")
	}

	container := &cri.ContainerConfig{
		Metadata: &cri.ContainerMetadata{Name: "app"},
		Labels:   s.labels(),
		Image:    &cri.ImageSpec{Image: s.image},
		Command:  command,
		Mounts:   []*cri.Mount{{HostPath: s.hostsFile(), ContainerPath: "/etc/hosts", Readonly: true}},
		LogPath:  s.name + ".log",
		Linux: &cri.LinuxContainerConfig{SecurityContext: &cri.LinuxContainerSecurityContext{
			RunAsUser:  &cri.Int64Value{Value: appUID},
			NoNewPrivs: true,
			// This profile denies AF_VSOCK, with gaps. docs/kubernetes/secure.md has a stricter one.
			Seccomp: &cri.SecurityProfile{ProfileType: cri.SecurityProfile_RuntimeDefault},
		}},
	}
	for _, variable := range env {
		key, value, _ := strings.Cut(variable, "=")
		container.Envs = append(container.Envs, &cri.KeyValue{Key: key, Value: []byte(value)})
	}

	request := &cri.CreateContainerRequest{PodSandboxId: sandboxes[0].Id, Config: container, SandboxConfig: s.config()}
	created, err := s.runtime.CreateContainer(ctx, request)
	if err != nil {
		return err
	}

	_, err = s.runtime.StartContainer(ctx, &cri.StartContainerRequest{ContainerId: created.ContainerId})
	return err
}

// watch ignores errors, because pods keep running while containerd restarts.
func (s kataSandbox) watch(ctx context.Context, report context.CancelCauseFunc) {
	exited := &cri.ContainerStateValue{State: cri.ContainerState_CONTAINER_EXITED}
	request := &cri.ListContainersRequest{Filter: &cri.ContainerFilter{LabelSelector: s.labels(), State: exited}}

	for ; ctx.Err() == nil; time.Sleep(watchInterval) {
		sandboxes, err := s.list()
		if err == nil && (len(sandboxes) == 0 || sandboxes[0].State != cri.PodSandboxState_SANDBOX_READY) {
			report(errors.New("the VM has stopped; see containerd's log"))
		}

		apps, err := s.runtime.ListContainers(ctx, request)
		if err == nil && len(apps.Containers) > 0 {
			report(fmt.Errorf("the app has exited; see %s", s.logFile()))
		}

		if info, err := os.Stat(s.logFile()); err == nil && info.Size() > maxLogBytes {
			// containerd appends, so it continues at the start.
			if err := os.Truncate(s.logFile(), 0); err != nil {
				report(err)
			}
		}
	}
}

func (s kataSandbox) destroy() error {
	ctx := context.Background()
	apps, err := s.runtime.ListContainers(ctx, &cri.ListContainersRequest{Filter: &cri.ContainerFilter{LabelSelector: s.labels()}})
	if err != nil {
		return err
	}

	// Removing the sandbox would kill the app without a SIGTERM.
	for _, app := range apps.Containers {
		request := &cri.StopContainerRequest{ContainerId: app.Id, Timeout: int64(stopTimeout.Seconds())}
		if _, err := s.runtime.StopContainer(ctx, request); err != nil {
			return err
		}
	}

	sandboxes, err := s.list()
	if err != nil {
		return err
	}
	for _, sandbox := range sandboxes {
		if _, err := s.runtime.RemovePodSandbox(ctx, &cri.RemovePodSandboxRequest{PodSandboxId: sandbox.Id}); err != nil {
			return err
		}
	}
	return os.RemoveAll(s.hostsFile())
}

func (s kataSandbox) list() ([]*cri.PodSandbox, error) {
	request := &cri.ListPodSandboxRequest{Filter: &cri.PodSandboxFilter{LabelSelector: s.labels()}}
	response, err := s.runtime.ListPodSandbox(context.Background(), request)
	return response.GetItems(), err
}

func (s kataSandbox) config() *cri.PodSandboxConfig {
	return &cri.PodSandboxConfig{
		Metadata:     &cri.PodSandboxMetadata{Name: s.name, Namespace: "novalet", Uid: s.name},
		Hostname:     s.name,
		Labels:       s.labels(),
		LogDirectory: stateDir,
	}
}

// writeHostsFile gives each dependency's name the address at which the relay listens for it.
func (s kataSandbox) writeHostsFile(dependencies []*pb.Dependency) error {
	text := "127.0.0.1 localhost\n"
	for _, d := range dependencies {
		text += fmt.Sprintf("%s %s\n", d.GuestIp, d.Host)
	}
	return os.WriteFile(s.hostsFile(), []byte(text), 0o644)
}

func (s kataSandbox) labels() map[string]string { return map[string]string{nameLabel: s.name} }
func (s kataSandbox) hostsFile() string         { return filepath.Join(stateDir, s.name+".hosts") }
func (s kataSandbox) logFile() string           { return filepath.Join(stateDir, s.name+".log") }
