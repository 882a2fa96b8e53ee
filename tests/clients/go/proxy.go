package main

import (
	"io"
	"net/http"
	"net/url"
)

// callThroughProxy sends requests through a proxy, as with HTTP_PROXY and HTTPS_PROXY.
func callThroughProxy(dest target) error {
	config, err := dest.tls()
	if err != nil {
		return err
	}
	proxy := &url.URL{Scheme: "http", Host: dest.proxy}
	client := http.Client{
		Timeout:   3 * callTimeout,
		Transport: &http.Transport{Proxy: http.ProxyURL(proxy), TLSClientConfig: config, ForceAttemptHTTP2: true},
	}
	for _, step := range []struct{ call, url string }{
		{"get", dest.url + "/files/hello"},
		{"secure", dest.secure + "/files/hello"},
		{"denied", dest.url + "/secret"},
		{"again", dest.url + "/files/hello"},
	} {
		response, err := client.Get(step.url)
		if err != nil {
			failed(step.call, err)
			continue
		}
		_, _ = io.Copy(io.Discard, response.Body)
		_ = response.Body.Close()
		report(step.call, map[string]any{"status": response.StatusCode})
	}
	return nil
}
