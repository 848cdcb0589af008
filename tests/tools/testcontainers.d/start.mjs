// Starts an image as `confluentinc/cp-kafka`, prints its address, and stops it when stdin closes.
import { createRequire } from "node:module";
import { KafkaContainer } from "@testcontainers/kafka";

const { version } = createRequire(import.meta.url)("@testcontainers/kafka/package.json");
const kafka = await new KafkaContainer(process.argv[2]).start();
console.log(version, `${kafka.getHost()}:${kafka.getMappedPort(9093)}`);
for await (const _ of process.stdin);
await kafka.stop();
