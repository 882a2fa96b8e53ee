package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	pb "novalet/supervisorv1"
)

const label = `[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?`

var (
	podUIDPattern   = regexp.MustCompile(`^` + label + `$`)
	spiffeIDPattern = regexp.MustCompile(`^spiffe://[^/]+/t/(` + label + `)/w/(` + label + `)$`)
	digestPattern   = regexp.MustCompile(`^(sha256:[0-9a-f]{64})?$`)
)

// A spec is a parsed pod file. On a real platform, it would come from the control plane.
type spec struct {
	text               string
	endpoint           *pb.Endpoint
	node               string // empty for a pod of the agent that reads it
	image              string // empty for a pod without a VM
	command            []string
	deriveDependencies bool
	capture            bool // the app connects to any address, and sees those of its clients
}

// A savedPod lets the next agent resume a pod with the same generation and boot token.
type savedPod struct {
	Spec     string
	Endpoint []byte
}

// parseSpec checks the fields that the agent itself uses. The supervisors check the rest.
func parseSpec(uid, text string) (*spec, error) {
	var file struct {
		Endpoint           json.RawMessage `json:"endpoint"`
		Node               string          `json:"node"`
		Image              string          `json:"image"`
		Command            []string        `json:"command"`
		DeriveDependencies bool            `json:"derive_dependencies"`
		Capture            bool            `json:"capture"`
	}
	if err := decodeStrictly(text, &file); err != nil {
		return nil, err
	}

	e := &pb.Endpoint{}
	if err := protojson.Unmarshal(file.Endpoint, e); err != nil {
		return nil, fmt.Errorf("endpoint: %w", err)
	}
	e.PodUid = uid

	address, err := netip.ParseAddr(e.WorkloadIp)
	switch {
	case err != nil || !address.Is4() || !address.IsGlobalUnicast():
		return nil, errors.New("workload_ip must be an IPv4 unicast address")
	case !podUIDPattern.MatchString(uid):
		return nil, errors.New("its name must be a DNS label")
	case !spiffeIDPattern.MatchString(e.SpiffeId) || filepath.Base(e.SpiffeId) != e.WorkloadId:
		return nil, errors.New("spiffe_id must be spiffe://DOMAIN/t/TENANT/w/WORKLOAD_ID")
	case !digestPattern.MatchString(e.ImageDigest):
		return nil, errors.New("image_digest must be sha256: and 64 hexadecimal digits")
	case e.State != pb.State_STATE_UNSPECIFIED || e.Backend != nil:
		return nil, errors.New("the agent sets the state and the backend")
	case e.Isolation != "shared":
		return nil, errors.New(`isolation must be "shared": this agent starts no dedicated supervisors`)
	case file.Node != "" && *nodeName == "":
		return nil, errors.New("the pod names a node, so the agent needs -node")
	case file.Image != "" && *criSocket == "":
		return nil, errors.New("a pod with an image runs under Kata, so the agent needs -cri")
	case file.Image == "" && *criSocket != "":
		return nil, errors.New("image is required with -cri, because the pod would run outside a VM")
	case file.Image != "" && e.ImageDigest != "":
		return nil, errors.New("remove image_digest: this agent applies no syscall profiles under Kata")
	case len(file.Command) == 0:
		return nil, errors.New("command is required")
	}

	return &spec{
		text:               text,
		endpoint:           e,
		node:               file.Node,
		image:              file.Image,
		command:            file.Command,
		deriveDependencies: file.DeriveDependencies,
		capture:            file.Capture,
	}, nil
}

func (s *spec) isLocal() bool {
	return s.node == "" || s.node == *nodeName
}

func tenantOf(e *pb.Endpoint) string {
	return spiffeIDPattern.FindStringSubmatch(e.SpiffeId)[1]
}

func decodeStrictly(text string, value any) error {
	decoder := json.NewDecoder(strings.NewReader(text))
	decoder.DisallowUnknownFields()
	return decoder.Decode(value)
}

// recoverPods loads the pods of the previous agent, and puts their endpoints back in the table.
func recoverPods(n *node) ([]*pod, error) {
	paths, err := filepath.Glob(filepath.Join(stateDir, "*.json"))
	if err != nil {
		return nil, err
	}

	var pods []*pod
	for _, path := range paths {
		p, err := loadPod(n, path)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", path, err)
		}
		pods = append(pods, p)

		// Without a backend, it was never announced.
		if p.endpoint.Backend != nil {
			n.table.upsert(p.endpoint)
		}

		// The switch loses its flows when it restarts.
		if p.endpoint.State == pb.State_READY {
			if err := n.bridge.apply(p.endpoint.WorkloadIp, "starting", "ready"); err != nil {
				return nil, err
			}
		}
	}
	return pods, nil
}

func loadPod(n *node, path string) (*pod, error) {
	var saved savedPod
	if err := readJSON(path, &saved); err != nil {
		return nil, err
	}

	e := &pb.Endpoint{}
	if err := proto.Unmarshal(saved.Endpoint, e); err != nil {
		return nil, err
	}

	s, err := parseSpec(e.PodUid, saved.Spec)
	return &pod{node: n, spec: s, endpoint: e}, err
}

func (p *pod) save() error {
	endpoint, err := proto.Marshal(p.endpoint)
	if err != nil {
		return err
	}
	return writePrivateJSON(p.statePath(), root, savedPod{Spec: p.spec.text, Endpoint: endpoint})
}

func (p *pod) statePath() string {
	return filepath.Join(stateDir, p.endpoint.PodUid+".json")
}

func readJSON(path string, value any) error {
	text, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	return decodeStrictly(string(text), value)
}

// writePrivateJSON atomically replaces a file that holds boot tokens.
func writePrivateJSON(path string, owner account, value any) error {
	text, err := json.MarshalIndent(value, "", "  ")
	if err != nil {
		return err
	}

	temporary := path + ".new"
	if err := os.WriteFile(temporary, text, 0o600); err != nil {
		return err
	}
	if err := os.Chown(temporary, owner.uid, owner.gid); err != nil {
		return err
	}
	return os.Rename(temporary, path)
}
