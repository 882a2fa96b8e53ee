package main

import (
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// A bridge applies nova's flow templates to Open vSwitch. A nil bridge does nothing. The README.md
// beside the templates explains their placeholders.
type bridge struct {
	Name         string       `json:"bridge"`
	Placeholders placeholders `json:"placeholders"`
	// Services are the servers that the supervisors may call, such as the bundle server.
	Services []placeholders `json:"services"`
	// Scrapers are the clients that may read the supervisors' metrics.
	Scrapers []placeholders `json:"scrapers"`

	templateDir string
}

type placeholders map[string]string

// A template names a file of flows, with the values that are specific to this use of it.
type template struct {
	name   string
	values placeholders
}

// openBridge applies the flows that belong to no pod.
func openBridge(path, templateDir string) (*bridge, error) {
	b := &bridge{templateDir: templateDir}
	if err := readJSON(path, b); err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}

	management := []template{{name: "supervisor"}}
	for _, values := range b.Services {
		management = append(management, template{name: "service", values: values})
	}
	for _, values := range b.Scrapers {
		management = append(management, template{name: "scrape", values: values})
	}

	if err := b.addFlows(b.Placeholders["management_ip"], management); err != nil {
		return nil, err
	}
	return b, b.apply("0.0.0.0", "node")
}

func (b *bridge) apply(ip string, names ...string) error {
	if b == nil {
		return nil
	}

	var templates []template
	for _, name := range names {
		templates = append(templates, template{name: name})
	}
	return b.addFlows(ip, templates)
}

// release also forgets the address's connections, whose replies could reach its next owner.
func (b *bridge) release(ip string) error {
	if b == nil {
		return nil
	}

	zone := "zone=" + b.Placeholders["zone"]
	return errors.Join(
		b.apply(ip, "gone"),
		run("ovs-ofctl", "ct-flush", b.Name, zone, "ct_nw_src="+ip),
		run("ovs-ofctl", "ct-flush", b.Name, zone, "ct_nw_dst="+ip),
	)
}

// addFlows applies the templates for one address in one transaction.
func (b *bridge) addFlows(ip string, templates []template) error {
	address, err := netip.ParseAddr(ip)
	if err != nil {
		return err
	}

	var flows strings.Builder
	for _, t := range templates {
		file, err := os.ReadFile(filepath.Join(b.templateDir, t.name+".flows"))
		if err != nil {
			return err
		}

		values := placeholders{"ip": ip, "cookie": fmt.Sprintf("0x6e6f7661%x", address.AsSlice())}
		maps.Copy(values, b.Placeholders)
		maps.Copy(values, t.values)

		text := string(file)
		for name, value := range values {
			text = strings.ReplaceAll(text, "{"+name+"}", value)
		}
		flows.WriteString(text)
	}

	cmd := exec.Command("ovs-ofctl", "--bundle", "add-flows", b.Name, "-")
	cmd.Stdin = strings.NewReader(flows.String())
	_, err = output(cmd)
	return err
}
