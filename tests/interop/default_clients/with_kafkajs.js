// Prints the stream and the value of COUNT records. Arguments: CORE COUNT STREAM...
const { Kafka, logLevel } = require("kafkajs");

async function main(core, count, ...topics) {
  const consumer = new Kafka({ brokers: [core], logLevel: logLevel.NOTHING }).consumer({ groupId: `js-${process.pid}` });
  consumer.on(consumer.events.CRASH, ({ payload }) => {
    console.error(payload.error);
    if (!payload.restart) process.exit(1);
  });
  await consumer.connect();
  await consumer.subscribe({ topics, fromBeginning: true });
  await consumer.run({
    eachMessage: async ({ topic, message }) => {
      await new Promise((written) => process.stdout.write(`${topic} ${message.value}\n`, written));
      if (--count === 0) process.exit(0);
    },
  });
}

main(...process.argv.slice(2));
