import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import com.sun.net.httpserver.HttpsConfigurator;
import com.sun.net.httpserver.HttpsServer;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.io.InputStream;
import java.io.OutputStream;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.ProxySelector;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest.BodyPublisher;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.KeyFactory;
import java.security.KeyStore;
import java.security.MessageDigest;
import java.security.cert.Certificate;
import java.security.cert.CertificateFactory;
import java.security.spec.PKCS8EncodedKeySpec;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Base64;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executors;
import java.util.stream.Collectors;
import java.util.zip.GZIPOutputStream;
import javax.net.ssl.KeyManagerFactory;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;

/** Client or server for tests/interop, run as a source file. */
public class Peer {
    public static void main(String[] args) throws Exception {
        Map<String, String> options = new HashMap<>();
        for (int i = 0; i + 1 < args.length; i += 2) {
            options.put(args[i].substring(2), args[i + 1]);
        }
        if (options.containsKey("task")) {
            Calls.run(options.get("task"));
        } else {
            Origin.start(options);
        }
    }

    /** Returns a TLS context that trusts `ca` and presents `cert`. Each is a path, or empty. */
    static SSLContext context(String ca, String cert, String key) throws Exception {
        char[] none = new char[0];
        KeyStore store = KeyStore.getInstance(KeyStore.getDefaultType());
        store.load(null, none);
        if (!cert.isEmpty()) {
            String text = Files.readString(Path.of(key)).replaceAll("-----[^-]+-----|\\s", "");
            var secret = new PKCS8EncodedKeySpec(Base64.getDecoder().decode(text));
            store.setKeyEntry("own", KeyFactory.getInstance("EC").generatePrivate(secret), none, certificates(cert));
        }
        KeyManagerFactory keys = KeyManagerFactory.getInstance(KeyManagerFactory.getDefaultAlgorithm());
        keys.init(store, none);
        KeyStore roots = KeyStore.getInstance(KeyStore.getDefaultType());
        roots.load(null, none);
        for (Certificate root : ca.isEmpty() ? new Certificate[0] : certificates(ca)) {
            roots.setCertificateEntry("root" + roots.size(), root);
        }
        TrustManagerFactory trust = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        trust.init(roots);
        SSLContext context = SSLContext.getInstance("TLS");
        context.init(keys.getKeyManagers(), ca.isEmpty() ? null : trust.getTrustManagers(), null);
        return context;
    }

    static Certificate[] certificates(String file) throws Exception {
        try (InputStream pem = Files.newInputStream(Path.of(file))) {
            return CertificateFactory.getInstance("X.509").generateCertificates(pem).toArray(new Certificate[0]);
        }
    }

    static String quoted(String text) {
        return text.chars().mapToObj(c -> switch (c) {
            case '"', '\\' -> "\\" + (char) c;
            default -> c < 32 ? String.format("\\u%04x", c) : String.valueOf((char) c);
        }).collect(Collectors.joining("", "\"", "\""));
    }
}

/** Runs a tab-separated task file with java.net.http and prints one JSON line per call. */
class Calls {
    static Map<String, String> task = new HashMap<>();

    static void run(String file) throws Exception {
        List<String[]> calls = new ArrayList<>();
        for (String line : Files.readAllLines(Path.of(file))) {
            String[] columns = line.split("\t", -1);
            if (columns[0].equals("call")) {
                calls.add(columns);
            } else {
                task.put(columns[0], columns[1]);
            }
        }
        var builder = HttpClient.newBuilder().connectTimeout(Duration.ofSeconds(60))
            .version(task.get("http2").equals("true") ? HttpClient.Version.HTTP_2 : HttpClient.Version.HTTP_1_1);
        if (!task.get("proxy").isEmpty()) {
            URI proxy = URI.create(task.get("proxy"));
            builder.proxy(ProxySelector.of(new InetSocketAddress(proxy.getHost(), proxy.getPort())));
        }
        if (task.get("base").startsWith("https:") && !task.get("ca").isEmpty()) {
            builder.sslContext(Peer.context(task.get("ca"), task.get("cert"), task.get("key")));
        }
        HttpClient client = builder.build();
        for (String[] call : calls) {
            List<CompletableFuture<String>> futures = new ArrayList<>();
            for (int i = 0; i < Integer.parseInt(call[6]); i++) {
                futures.add(send(client, call));
            }
            for (var future : futures) {
                System.out.println("{\"call\":" + Peer.quoted(call[1]) + "," + future.get() + "}");
            }
        }
        System.exit(0);
    }

    /** Columns of a call: name, method, target, body file, sized flag, repeat count, expect flag, headers. */
    static CompletableFuture<String> send(HttpClient client, String[] call) {
        try {
            BodyPublisher body = call[4].isEmpty() ? BodyPublishers.noBody() : BodyPublishers.ofFile(Path.of(call[4]));
            if (!call[4].isEmpty() && !call[5].equals("true")) {
                body = BodyPublishers.fromPublisher(body);
            }
            var request = HttpRequest.newBuilder(URI.create(task.get("base") + call[3])).method(call[2], body)
                .expectContinue(call[7].equals("true"))
                .timeout(Duration.ofSeconds(100));
            for (int i = 8; i + 1 < call.length; i += 2) {
                request.header(call[i], call[i + 1]);
            }
            return client.sendAsync(request.build(), HttpResponse.BodyHandlers.ofByteArray())
                .handle((response, error) -> error == null ? summarize(response) : "\"error\":" + Peer.quoted(error.toString()));
        } catch (Exception error) {
            return CompletableFuture.completedFuture("\"error\":" + Peer.quoted(error.toString()));
        }
    }

    static String summarize(HttpResponse<byte[]> response) {
        String fields = response.headers().map().entrySet().stream()
            .filter(entry -> !entry.getKey().startsWith(":"))
            .flatMap(entry -> entry.getValue().stream().map(value -> "[" + Peer.quoted(entry.getKey()) + "," + Peer.quoted(value) + "]"))
            .collect(Collectors.joining(","));
        boolean isJson = response.headers().firstValue("content-type").orElse("").endsWith("json");
        String text = isJson ? ",\"text\":" + Peer.quoted(new String(response.body(), java.nio.charset.StandardCharsets.UTF_8)) : "";
        try {
            String sum = HexFormat.of().formatHex(MessageDigest.getInstance("SHA-256").digest(response.body()));
            return "\"version\":" + (response.version() == HttpClient.Version.HTTP_2 ? "2" : "1.1") + ",\"status\":" + response.statusCode()
                + ",\"length\":" + response.body().length + ",\"sum\":\"" + sum + "\",\"fields\":[" + fields + "]" + text;
        } catch (java.security.NoSuchAlgorithmException error) {
            throw new IllegalStateException(error);
        }
    }
}

/** Origin server using com.sun.net.httpserver. Mirrors ../go/origin.go. */
class Origin {
    static void start(Map<String, String> options) throws Exception {
        var address = new InetSocketAddress(InetAddress.getByName("127.0.0.1"), Integer.parseInt(options.get("port")));
        HttpServer server;
        if (options.containsKey("cert")) {
            HttpsServer secure = HttpsServer.create(address, 500);
            secure.setHttpsConfigurator(new HttpsConfigurator(Peer.context("", options.get("cert"), options.get("key"))));
            server = secure;
        } else {
            server = HttpServer.create(address, 500);
        }
        server.setExecutor(Executors.newCachedThreadPool());
        server.createContext("/", Origin::serve);
        server.start();
    }

    static void serve(HttpExchange call) throws IOException {
        try (call) {
            String[] parts = call.getRequestURI().getRawPath().split("/");
            String first = parts.length > 1 ? parts[1] : "";
            var fields = call.getResponseHeaders();
            switch (first) {
                case "bytes" -> sendBytes(call, Integer.parseInt(parts[2]), parts[3]);
                case "status" -> {
                    fields.set("X-Kept", "1");
                    call.sendResponseHeaders(Integer.parseInt(parts[2]), -1);
                }
                case "fields" -> {
                    for (int i = 0; i < 60; i++) {
                        fields.add("Set-Cookie", "c" + i + "=" + "v".repeat(i) + "; Path=/; HttpOnly");
                    }
                    fields.set("X-Name", "Jos\u00e9 M\u00c3\u00bcller");
                    fields.set("X-Long", "long ".repeat(1000) + "end");
                    fields.set("Server", "origin/1.0 (test)");
                    send(call, 200, "fields".getBytes(StandardCharsets.US_ASCII));
                }
                case "moved" -> {
                    fields.set("Location", "/seen?again");
                    call.sendResponseHeaders(302, -1);
                }
                case "gzip" -> {
                    fields.set("Content-Encoding", "gzip");
                    var compressed = new ByteArrayOutputStream();
                    try (var gzip = new GZIPOutputStream(compressed)) {
                        gzip.write(content(100_000));
                    }
                    send(call, 200, compressed.toByteArray());
                }
                default -> {
                    if (first.startsWith("seen")) {
                        describeRequest(call);
                    } else {
                        call.sendResponseHeaders(404, -1);
                    }
                }
            }
        }
    }

    /** A response length of 0 selects chunked encoding. */
    static void sendBytes(HttpExchange call, int size, String end) throws IOException {
        if (end.equals("plain") || end.equals("length")) {
            send(call, 200, content(size));
            return;
        }
        if (end.equals("close")) {
            call.getResponseHeaders().set("Connection", "close");
        }
        call.sendResponseHeaders(200, 0);
        try (OutputStream out = call.getResponseBody()) {
            out.write(content(size), 0, size / 2);
            out.flush();
            out.write(content(size), size / 2, size - size / 2);
        }
    }

    static void send(HttpExchange call, int status, byte[] body) throws IOException {
        boolean isHead = call.getRequestMethod().equals("HEAD");
        if (isHead) {
            call.getResponseHeaders().set("Content-Length", String.valueOf(body.length));
        }
        call.sendResponseHeaders(status, isHead || body.length == 0 ? -1 : body.length);
        if (!isHead && body.length > 0) {
            call.getResponseBody().write(body);
        }
    }

    static byte[] content(int size) {
        byte[] data = new byte[size];
        for (int i = 0; i < size; i++) {
            data[i] = (byte) (i % 251);
        }
        return data;
    }

    /** Responds with a JSON description of the request. */
    static void describeRequest(HttpExchange call) throws IOException {
        long length = 0;
        MessageDigest sum;
        try {
            sum = MessageDigest.getInstance("SHA-256");
        } catch (java.security.NoSuchAlgorithmException error) {
            throw new IOException(error);
        }
        byte[] buffer = new byte[65536];
        try (InputStream in = call.getRequestBody()) {
            for (int read = in.read(buffer); read >= 0; read = in.read(buffer)) {
                sum.update(buffer, 0, read);
                length += read;
            }
        }
        String fields = call.getRequestHeaders().entrySet().stream()
            .flatMap(entry -> entry.getValue().stream().map(value -> List.of(entry.getKey(), value)))
            .map(pair -> "[" + Peer.quoted(pair.get(0)) + "," + Peer.quoted(pair.get(1)) + "]")
            .collect(Collectors.joining(","));
        var uri = call.getRequestURI();
        String text = "{\"method\":" + Peer.quoted(call.getRequestMethod()) + ",\"path\":" + Peer.quoted(uri.getPath())
            + ",\"query\":" + Peer.quoted(uri.getRawQuery() == null ? "" : uri.getRawQuery()) + ",\"fields\":[" + fields + "],\"length\":" + length
            + ",\"sum\":\"" + HexFormat.of().formatHex(sum.digest()) + "\"}";
        call.getResponseHeaders().set("Content-Type", "application/json");
        send(call, 200, text.getBytes(StandardCharsets.UTF_8));
    }

}
