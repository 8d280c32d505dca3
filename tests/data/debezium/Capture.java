import io.debezium.engine.DebeziumEngine;
import io.debezium.engine.format.Json;
import java.util.Properties;
import java.util.stream.Collectors;

/** Prints a connector's records, commits the first args[0] of them, and dies when no more arrive. */
public class Capture {
    static volatile long deadline = System.currentTimeMillis() + 90_000;
    static int toCommit;

    public static void main(String[] args) throws Exception {
        toCommit = Integer.parseInt(args[0]);
        var settings = new Properties();
        settings.load(System.in);
        new Thread(DebeziumEngine.create(Json.class, Json.class, Json.class).using(settings)
            .using((success, message, error) -> System.err.println(message + ": " + error))
            .notifying((records, committer) -> {
                for (var record : records) {
                    var headers = record.headers().stream().map(h -> "\t" + h.getKey() + "=" + h.getValue());
                    System.out.println(record.destination() + "\t" + record.key() + "\t" + record.value()
                        + headers.collect(Collectors.joining()));
                    if (toCommit-- > 0) committer.markProcessed(record);
                    deadline = System.currentTimeMillis() + 6_000;
                }
                committer.markBatchFinished();
            }).build()).start();
        while (System.currentTimeMillis() < deadline) Thread.sleep(100);
        Runtime.getRuntime().halt(0);
    }
}
