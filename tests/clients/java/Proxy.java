import java.io.FileInputStream;
import java.net.InetSocketAddress;
import java.net.ProxySelector;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse.BodyHandlers;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.time.Duration;
import java.util.HashMap;
import java.util.Map;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;

/** Sends requests through a proxy with java.net.http defaults. Prints one JSON line per call. */
public class Proxy {
    public static void main(String[] args) throws Exception {
        Map<String, String> options = new HashMap<>();
        for (int i = 0; i + 1 < args.length; i += 2) {
            options.put(args[i].substring(2), args[i + 1]);
        }
        String[] proxy = options.get("proxy").split(":");
        HttpClient client = HttpClient.newBuilder()
            .proxy(ProxySelector.of(new InetSocketAddress(proxy[0], Integer.parseInt(proxy[1]))))
            .sslContext(tlsContext(options.get("ca")))
            .build();
        call("get", client, options.get("url") + "/files/hello");
        call("secure", client, options.get("secure") + "/files/hello");
        call("denied", client, options.get("url") + "/secret");
        call("again", client, options.get("url") + "/files/hello");
    }

    static void call(String name, HttpClient client, String url) throws Exception {
        HttpRequest request = HttpRequest.newBuilder(URI.create(url)).timeout(Duration.ofSeconds(60)).build();
        int status = client.send(request, BodyHandlers.ofString()).statusCode();
        System.out.println("{\"call\": \"" + name + "\", \"status\": " + status + "}");
    }

    static SSLContext tlsContext(String file) throws Exception {
        KeyStore roots = KeyStore.getInstance(KeyStore.getDefaultType());
        roots.load(null);
        try (FileInputStream pem = new FileInputStream(file)) {
            roots.setCertificateEntry("web", CertificateFactory.getInstance("X.509").generateCertificate(pem));
        }
        TrustManagerFactory managers = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        managers.init(roots);
        SSLContext context = SSLContext.getInstance("TLS");
        context.init(null, managers.getTrustManagers(), null);
        return context;
    }
}
