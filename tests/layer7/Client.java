// Kafka's own client, with default settings. It prints the same lines as kafka_clients.py.
import java.time.Duration;
import java.util.*;
import java.util.concurrent.ExecutionException;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.errors.TopicAuthorizationException;
import org.apache.kafka.common.serialization.*;

public class Client {
    static Map<String, Object> settings(String server, String... more) {
        var all = new HashMap<String, Object>(Map.of("bootstrap.servers", server, "auto.offset.reset", "earliest"));
        for (int at = 0; at < more.length; at += 2) all.put(more[at], more[at + 1]);
        return all;
    }

    static Producer<String, String> producer(Map<String, Object> settings) {
        return new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
    }

    static String send(Producer<String, String> producer, String topic, String value) throws Exception {
        try {
            producer.send(new ProducerRecord<>(topic, value)).get();
            return "ok";
        } catch (ExecutionException error) {
            return error.getCause() instanceof TopicAuthorizationException ? "denied" : error.toString();
        }
    }

    /** Joins a group for an allowed and a denied topic, and reads until a value. */
    static Consumer<String, String> read(Map<String, Object> settings, String wanted) {
        var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of("payments", "secret"));
        while (true) {
            try {
                for (var record : consumer.poll(Duration.ofSeconds(1))) {
                    if (record.topic().equals("secret")) throw new AssertionError("read " + record);
                    if (record.value().equals(wanted)) return consumer;
                }
            } catch (TopicAuthorizationException expected) {
            }
        }
    }

    public static void main(String[] args) throws Exception {
        String plain = args[0] + ":9092", sasl = args[0] + ":9094";
        try (var producer = producer(settings(plain))) {
            for (var topic : List.of("payments", "secret", "new", "orders")) {
                System.out.println(topic + ": " + send(producer, topic, "java"));
            }
        }
        try (var admin = Admin.create(settings(plain))) {
            System.out.println("topics: " + String.join(" ", new TreeSet<>(admin.listTopics().names().get())));
        }
        read(settings(plain, "group.id", "java-848", "group.protocol", "consumer"), "java").close();
        try (var consumer = read(settings(plain, "group.id", "java"), "java");
                var producer = producer(settings(plain, "transactional.id", "java"))) {
            consumer.commitSync();
            System.out.println("group: ok");
            producer.initTransactions();
            producer.beginTransaction();
            var sent = send(producer, "payments", "java, committed");
            var partition = new org.apache.kafka.common.TopicPartition("payments", 0);
            producer.sendOffsetsToTransaction(Map.of(partition, new OffsetAndMetadata(1)), consumer.groupMetadata());
            producer.commitTransaction();
            System.out.println("transaction: " + sent);
        }
        var login = "org.apache.kafka.common.security.plain.PlainLoginModule required username=\"shop\" password=\"test\";";
        try (var producer = producer(settings(
                sasl, "security.protocol", "SASL_PLAINTEXT", "sasl.mechanism", "PLAIN", "sasl.jaas.config", login))) {
            System.out.println("sasl: " + send(producer, "payments", "java") + " " + send(producer, "secret", "java"));
        }
    }
}
