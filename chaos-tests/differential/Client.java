// A client with java.net.http.

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStream;
import java.io.InputStreamReader;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse;
import java.security.MessageDigest;
import java.time.Duration;
import java.util.Arrays;
import java.util.HexFormat;
import java.util.Map;
import java.util.stream.Collectors;

public class Client {
    static final HttpClient CLIENT = HttpClient.newHttpClient();

    record Script(Map<String, String> fields) {
        int get(String name) {
            return Integer.parseInt(fields.getOrDefault(name, "-1"));
        }

        /** Sleeps if the pause of this name lies between two offsets of a body. */
        void pause(String name, int before, int after) throws IOException {
            try {
                if (before <= get(name + "At") && get(name + "At") < after) Thread.sleep(get(name + "Ms"));
            } catch (InterruptedException error) {
                throw new IOException(error);
            }
        }
    }

    static class Upload extends InputStream {
        final Script script;
        int at;

        Upload(Script script) {
            this.script = script;
        }

        @Override
        public int read() {
            return at == script.get("up") ? -1 : letter(at++);
        }

        @Override
        public int read(byte[] buffer, int offset, int length) throws IOException {
            int count = Math.min(length, script.get("up") - at);
            script.pause("clientWrite", at, at + count);
            for (int i = 0; i < count; i++) buffer[offset + i] = letter(at++);
            return count == 0 && length > 0 ? -1 : count;
        }

        static byte letter(int at) {
            return (byte) (at % 251 == 250 ? '\n' : 'a' + at % 251 % 26);
        }
    }

    static String call(URI uri, Script script) throws Exception {
        HttpRequest.Builder request = HttpRequest.newBuilder(uri);
        HttpRequest.BodyPublisher upload = BodyPublishers.ofInputStream(() -> new Upload(script));
        int up = script.get("up");
        if (up >= 0) request.POST(script.get("chunked") == 1 ? upload : up == 0 ? BodyPublishers.noBody() : BodyPublishers.fromPublisher(upload, up));
        if (script.get("cancel") >= 0) request.timeout(Duration.ofMillis(script.get("cancel")));
        HttpResponse<InputStream> response = CLIENT.send(request.build(), HttpResponse.BodyHandlers.ofInputStream());
        MessageDigest sha = MessageDigest.getInstance("SHA-256");
        byte[] buffer = new byte[65536];
        int size = 0;
        try (InputStream body = response.body()) {
            for (int count; (count = body.read(buffer)) >= 0; size += count) {
                sha.update(buffer, 0, count);
                script.pause("clientRead", size, size + count);
            }
        }
        return response.statusCode() + " " + size + ":" + HexFormat.of().formatHex(sha.digest()) + " - -";
    }

    static void run(URI uri) {
        var pairs = Arrays.stream(uri.getQuery().split("&")).map(field -> field.split("="));
        Script script = new Script(pairs.collect(Collectors.toMap(pair -> pair[0], pair -> pair[1])));
        String result;
        try {
            result = call(uri, script);
        } catch (Exception error) {
            result = "- - - " + error.toString().replaceAll("\\s+", " ");
        }
        System.out.println(script.fields.get("id") + " " + result);
    }

    public static void main(String[] arguments) {
        new BufferedReader(new InputStreamReader(System.in)).lines().forEach(url -> new Thread(() -> run(URI.create(url))).start());
    }
}
