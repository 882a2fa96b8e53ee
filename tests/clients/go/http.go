package main

import (
	"bytes"
	"context"
	"encoding/json"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/textproto"
	"net/url"
	"strconv"
	"sync"
)

const bodySize = 1 << 20

type httpClient struct {
	client *http.Client
	base   string
}

// bufferedResponse is a response whose body has been read completely.
type bufferedResponse struct {
	*http.Response
	body      []byte
	continued bool
}

func callHTTP(dest target) error {
	client, err := newHTTP(dest)
	if err != nil {
		return err
	}
	client.get()
	client.echo("echo", nil)
	client.echo("expect", http.Header{"Expect": {"100-continue"}})
	client.plain("head", http.MethodHead, "/v1/orders/42")
	client.plain("none", http.MethodGet, "/v1/orders/none")
	client.plain("denied", http.MethodDelete, "/v1/orders/42")
	client.reuse()
	client.sendConcurrently()
	client.deniedUpload()
	client.client.CloseIdleConnections()
	return nil
}

func newHTTP(dest target) (*httpClient, error) {
	base, err := url.Parse(dest.url)
	if err != nil {
		return nil, err
	}
	transport := &http.Transport{ExpectContinueTimeout: callTimeout, DisableCompression: true, MaxIdleConnsPerHost: 16}
	protocols := new(http.Protocols)
	protocols.SetHTTP1(dest.protocol == "h1")
	protocols.SetHTTP2(dest.protocol == "h2")
	protocols.SetUnencryptedHTTP2(dest.protocol == "h2" && base.Scheme == "http")
	transport.Protocols = protocols
	if base.Scheme == "https" {
		if transport.TLSClientConfig, err = dest.tls(); err != nil {
			return nil, err
		}
	}
	dialer := &net.Dialer{Timeout: callTimeout}
	transport.DialContext = func(ctx context.Context, network, _ string) (net.Conn, error) {
		return dialer.DialContext(ctx, network, net.JoinHostPort(dest.connect, base.Port()))
	}
	return &httpClient{client: &http.Client{Transport: transport, Timeout: callTimeout}, base: dest.url}, nil
}

func (c *httpClient) send(method, path string, body io.Reader, header http.Header) (*bufferedResponse, error) {
	request, err := http.NewRequest(method, c.base+path, body)
	if err != nil {
		return nil, err
	}
	for name, values := range header {
		request.Header[name] = values
	}
	result := &bufferedResponse{}
	trace := &httptrace.ClientTrace{Got100Continue: func() { result.continued = true }}
	response, err := c.client.Do(request.WithContext(httptrace.WithClientTrace(request.Context(), trace)))
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	result.Response = response
	result.body, err = io.ReadAll(response.Body)
	return result, err
}

func (result *bufferedResponse) fields() map[string]any {
	return map[string]any{
		"status": result.StatusCode, "protocol": result.Proto, "length": len(result.body), "type": result.Header.Get("Content-Type"),
		"decision_id": result.Header.Get("X-Nova-Decision-Id"),
	}
}

func (c *httpClient) get() {
	result, err := c.send(http.MethodGet, "/v1/orders/42?color=blue&color=%20red", nil, nil)
	if err != nil {
		failed("get", err)
		return
	}
	fields := result.fields()
	fields["body"] = string(result.body)
	report("get", fields)
}

// echo sends a body of unknown length, which HTTP/1 encodes as chunked.
func (c *httpClient) echo(call string, header http.Header) {
	sent := pattern()
	body := io.MultiReader(bytes.NewReader(sent))
	merged := http.Header{"Te": {"trailers"}}
	for name, values := range header {
		merged[name] = values
	}
	result, err := c.send(http.MethodPost, "/v1/orders/echo", body, merged)
	if err != nil {
		failed(call, err)
		return
	}
	fields := result.fields()
	fields["same"] = bytes.Equal(sent, result.body)
	fields["trailer"] = result.Trailer.Get(textproto.CanonicalMIMEHeaderKey("x-length"))
	fields["continued"] = result.continued
	report(call, fields)
}

func (c *httpClient) plain(call, method, path string) {
	result, err := c.send(method, path, nil, nil)
	if err != nil {
		failed(call, err)
		return
	}
	fields := result.fields()
	fields["content_length"] = result.Header.Get("Content-Length")
	if call == "denied" {
		fields["problem_status"] = problemStatus(result.body)
	}
	report(call, fields)
}

func problemStatus(body []byte) int {
	var problem struct{ Status int }
	if json.Unmarshal(body, &problem) != nil {
		return 0
	}
	return problem.Status
}

func (c *httpClient) reuse() {
	statuses := []int{}
	for i := range 20 {
		result, err := c.send(http.MethodGet, "/v1/orders/"+strconv.Itoa(i), nil, nil)
		if err != nil {
			failed("reuse", err)
			return
		}
		statuses = append(statuses, result.StatusCode)
	}
	report("reuse", map[string]any{"statuses": statuses})
}

// sendConcurrently sends requests that the app responds to only once it has received them all.
func (c *httpClient) sendConcurrently() {
	var wg sync.WaitGroup
	statuses := make([]int, 8)
	for i := range statuses {
		wg.Go(func() {
			if result, err := c.send(http.MethodGet, "/v1/orders/together", nil, nil); err == nil {
				statuses[i] = result.StatusCode
			}
		})
	}
	wg.Wait()
	report("together", map[string]any{"statuses": statuses})
}

func (c *httpClient) deniedUpload() {
	result, err := c.send(http.MethodPost, "/v2/upload", io.MultiReader(bytes.NewReader(pattern())), nil)
	if err != nil {
		failed("denied_upload", err)
		return
	}
	fields := result.fields()
	fields["problem_status"] = problemStatus(result.body)
	report("denied_upload", fields)
}

func pattern() []byte {
	body := make([]byte, bodySize)
	for i := range body {
		body[i] = byte(i % 251)
	}
	return body
}
