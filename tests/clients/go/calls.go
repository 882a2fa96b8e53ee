package main

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/textproto"
	"net/url"
	"os"
	"strings"
	"sync"
	"time"
)

// task is the tests/interop task file, which all clients share.
type task struct {
	Base    string `json:"base"`
	Connect string `json:"connect"`
	Proxy   string `json:"proxy"`
	Tunnel  bool   `json:"tunnel"`
	CA      string `json:"ca"`
	Cert    string `json:"cert"`
	Key     string `json:"key"`
	HTTP2   bool   `json:"http2"`
	FromEnv bool   `json:"from_env"`
	Calls   []call `json:"calls"`
}

type call struct {
	Name   string      `json:"name"`
	Method string      `json:"method"`
	Target string      `json:"target"`
	Fields [][2]string `json:"fields"`
	Body   string      `json:"body"`
	Sized  bool        `json:"sized"`
	Expect bool        `json:"expect"`
	Times  int         `json:"times"`
}

// callResult is the outcome of a call as observed by the client.
type callResult struct {
	Call     string      `json:"call"`
	Version  float64     `json:"version"`
	Status   int         `json:"status"`
	Reason   string      `json:"reason"`
	Early    []int       `json:"early"`
	Fields   [][2]string `json:"fields"`
	Trailers [][2]string `json:"trailers"`
	Length   int         `json:"length"`
	Sum      string      `json:"sum"`
	Text     string      `json:"text,omitempty"`
	Error    string      `json:"error,omitempty"`
}

func callAll(file string) error {
	text, err := os.ReadFile(file)
	if err != nil {
		return err
	}
	var task task
	if err := json.Unmarshal(text, &task); err != nil {
		return err
	}
	client, err := task.client()
	if err != nil {
		return err
	}
	for _, call := range task.Calls {
		var wg sync.WaitGroup
		results := make([]callResult, call.Times)
		for i := range results {
			wg.Go(func() { results[i] = task.do(client, call) })
		}
		wg.Wait()
		for _, result := range results {
			line, err := json.Marshal(result)
			if err != nil {
				return err
			}
			fmt.Println(string(line))
		}
	}
	return nil
}

func (t *task) client() (*http.Client, error) {
	if t.FromEnv {
		return http.DefaultClient, nil
	}
	protocols := new(http.Protocols)
	protocols.SetHTTP1(!t.HTTP2)
	protocols.SetHTTP2(t.HTTP2)
	protocols.SetUnencryptedHTTP2(t.HTTP2 && strings.HasPrefix(t.Base, "http:"))
	transport := &http.Transport{Protocols: protocols, ExpectContinueTimeout: callTimeout, MaxIdleConnsPerHost: 200, DisableCompression: true}
	if strings.HasPrefix(t.Base, "https:") {
		config, err := target{ca: t.CA, cert: t.Cert, key: t.Key}.tls()
		if err != nil {
			return nil, err
		}
		transport.TLSClientConfig = config
	}
	if t.Proxy != "" {
		proxy, err := url.Parse(strings.Replace(t.Proxy, "socks5h:", "socks5:", 1))
		if err != nil {
			return nil, err
		}
		transport.Proxy = http.ProxyURL(proxy)
	}
	if t.Connect != "" {
		dialer := &net.Dialer{Timeout: callTimeout}
		transport.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
			_, port, err := net.SplitHostPort(address)
			if err != nil {
				return nil, err
			}
			return dialer.DialContext(ctx, network, net.JoinHostPort(t.Connect, port))
		}
	}
	noRedirects := func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	return &http.Client{Transport: transport, Timeout: 3 * callTimeout, CheckRedirect: noRedirects}, nil
}

func (t *task) do(client *http.Client, call call) callResult {
	result := callResult{Call: call.Name}
	if err := result.fetch(client, t, call); err != nil {
		var timeout interface{ Timeout() bool }
		result.Error = err.Error()
		if errors.As(err, &timeout) && timeout.Timeout() {
			result.Error = "timeout: " + result.Error
		}
	}
	return result
}

func (result *callResult) fetch(client *http.Client, t *task, call call) error {
	request, err := t.request(call)
	if err != nil {
		return err
	}
	trace := &httptrace.ClientTrace{Got1xxResponse: func(code int, _ textproto.MIMEHeader) error {
		result.Early = append(result.Early, code)
		return nil
	}}
	ctx, cancel := context.WithTimeout(httptrace.WithClientTrace(context.Background(), trace), 2*time.Minute)
	defer cancel()
	response, err := client.Do(request.WithContext(ctx))
	if err != nil {
		return err
	}
	defer response.Body.Close()
	result.Status = response.StatusCode
	result.Version = float64(10*response.ProtoMajor+response.ProtoMinor) / 10
	result.Reason = strings.TrimSpace(strings.TrimPrefix(response.Status, fmt.Sprint(response.StatusCode)))
	result.Fields = headerPairs(response.Header)
	sum, text := sha256.New(), new(bytes.Buffer)
	length, err := io.Copy(io.MultiWriter(sum, &prefixWriter{text}), response.Body)
	result.Length, result.Sum, result.Trailers = int(length), hex.EncodeToString(sum.Sum(nil)), headerPairs(response.Trailer)
	if strings.HasSuffix(response.Header.Get("Content-Type"), "json") {
		result.Text = text.String()
	}
	return err
}

func (t *task) request(c call) (*http.Request, error) {
	var body io.Reader
	if c.Body != "" {
		file, err := os.ReadFile(c.Body)
		if err != nil {
			return nil, err
		}
		body = bytes.NewReader(file)
		if !c.Sized {
			// Hide the length from net/http.
			body = io.MultiReader(body)
		}
	}
	request, err := http.NewRequest(c.Method, t.Base, body)
	if err != nil {
		return nil, err
	}
	// Send the target verbatim, without normalization. HTTP proxies need the absolute form.
	request.URL.Opaque, request.URL.RawQuery, _ = strings.Cut(c.Target, "?")
	if (t.Proxy != "" || t.FromEnv) && request.URL.Scheme == "http" && !strings.HasPrefix(t.Proxy, "socks") {
		request.URL.Opaque = "//" + request.URL.Host + request.URL.Opaque
	}
	// The default User-Agent depends on the HTTP version.
	request.Header.Set("User-Agent", "net/http")
	for _, field := range c.Fields {
		request.Header.Add(field[0], field[1])
	}
	if c.Expect {
		request.Header.Set("Expect", "100-continue")
	}
	return request, nil
}

func headerPairs(fields http.Header) [][2]string {
	pairs := [][2]string{}
	for name, values := range fields {
		for _, value := range values {
			pairs = append(pairs, [2]string{name, latin1(value)})
		}
	}
	return pairs
}

// latin1 maps each byte to the code point of the same value, so that JSON can carry it.
func latin1(value string) string {
	runes := make([]rune, len(value))
	for i := range len(value) {
		runes[i] = rune(value[i])
	}
	return string(runes)
}

// prefixWriter keeps the first 64 KiB written to it.
type prefixWriter struct{ buffer *bytes.Buffer }

func (f *prefixWriter) Write(data []byte) (int, error) {
	if room := 64<<10 - f.buffer.Len(); room > 0 {
		f.buffer.Write(data[:min(room, len(data))])
	}
	return len(data), nil
}
