// Runs tasks of Oncekeeper: writes a letter for each. docs/reference/other-languages.md explains the requests and answers.
// It needs Jackson (com.fasterxml.jackson.core:jackson-databind) for JSON, and Java 25 or newer.
// Start it with: POST_OFFICE_SECRET=… java -cp 'FOLDER-WITH-JACKSON/*' Server.java PORT FOLDER

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardCopyOption;
import java.security.GeneralSecurityException;
import java.security.MessageDigest;
import java.util.HexFormat;
import java.util.Map;
import javax.crypto.Mac;
import javax.crypto.spec.SecretKeySpec;

public class Server {
    record Answer(int status, Object said) {}

    static final ObjectMapper JSON = new ObjectMapper();
    static final byte[] SECRET = System.getenv("POST_OFFICE_SECRET").getBytes();
    static Path folder;

    static boolean isSigned(HttpExchange request, byte[] body) throws GeneralSecurityException {
        Mac code = Mac.getInstance("HmacSHA256");
        code.init(new SecretKeySpec(SECRET, "HmacSHA256"));
        String expected = "sha256=" + HexFormat.of().formatHex(code.doFinal(body));
        String given = request.getRequestHeaders().getFirst("Oncekeeper-Signature");
        return given != null && MessageDigest.isEqual(expected.getBytes(), given.getBytes());
    }

    // The server has one thread, so no two tasks run at the same time.
    static Answer answer(JsonNode request) throws IOException {
        String task = request.get("task").asText();
        long fence = request.get("fence").asLong();
        Path sent = folder.resolve(task + ".letter");
        Path checked = folder.resolve(task + ".checked");
        if (Files.exists(sent)) return new Answer(409, Map.of("done", true));
        if (request.get("mode").asText().equals("check")) {
            // After this answer the task runs again, with a higher fence. An earlier request may still be on its
            // way, so remember which ones must not run any more.
            Files.writeString(checked, Long.toString(fence));
            return new Answer(200, Map.of("done", false));
        }
        if (Files.exists(checked) && fence <= Long.parseLong(Files.readString(checked))) {
            return new Answer(410, "this attempt is over");
        }
        String to = request.get("arguments").get("to").asText();
        if (to.isEmpty()) return new Answer(422, "a letter needs an address"); // another try would not help
        Path written = Files.writeString(folder.resolve(task + ".new"), "Dear " + to + "\n");
        Files.move(written, sent, StandardCopyOption.ATOMIC_MOVE);
        return new Answer(200, "sent to " + to);
    }

    static void serve(HttpExchange request) throws IOException {
        Answer answer;
        try {
            byte[] body = request.getRequestBody().readAllBytes();
            if (isSigned(request, body)) {
                JsonNode task = JSON.readTree(body);
                // This code answers, and not a proxy.
                request.getResponseHeaders().set("Oncekeeper-Task", task.get("task").asText());
                answer = answer(task);
            } else {
                answer = new Answer(403, "wrong signature");
            }
        } catch (Exception error) {
            answer = new Answer(500, error.toString()); // it is tried again if the check finds no effect
        }
        byte[] said = JSON.writeValueAsBytes(answer.said());
        request.getResponseHeaders().set("Content-Type", "application/json");
        request.sendResponseHeaders(answer.status(), said.length);
        request.getResponseBody().write(said);
        request.close();
    }

    public static void main(String[] arguments) throws IOException {
        folder = Path.of(arguments[1]);
        InetSocketAddress address = new InetSocketAddress("127.0.0.1", Integer.parseInt(arguments[0]));
        HttpServer server = HttpServer.create(address, 0);
        server.createContext("/", Server::serve);
        server.start();
        System.out.println("listening on port " + server.getAddress().getPort());
    }
}
