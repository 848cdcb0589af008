import org.testcontainers.kafka.KafkaContainer;
import org.testcontainers.utility.DockerImageName;

/** Starts an image as `apache/kafka`, prints its address, and stops it when stdin closes. */
class Start {
    public static void main(String[] arguments) throws Exception {
        var image = DockerImageName.parse(arguments[1]).asCompatibleSubstituteFor("apache/kafka");
        try (var kafka = new KafkaContainer(image)) {
            kafka.start();
            System.out.println(arguments[0] + " " + kafka.getBootstrapServers());
            System.in.readAllBytes();
        }
    }
}
