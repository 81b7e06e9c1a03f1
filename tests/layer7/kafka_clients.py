"""Two clients of Kafka with default settings: `kafka_clients.py librdkafka|kafka-python HOST`.

The pod may write and read `payments`, and only read `orders`. `kafka_clients.py load HOST PORT MEGABYTES` is for the benchmark.
"""

import sys

import confluent_kafka as rd
import kafka

TOPICS = ["payments", "secret", "new", "orders"]


def librdkafka(host):
    plain = {"bootstrap.servers": f"{host}:9092"}

    def send(producer, topic, value=b"rd"):
        errors = []
        try:
            producer.produce(topic, value, on_delivery=lambda error, _: errors.append(error))
        except rd.KafkaException as error:
            errors.append(error.args[0])
        producer.flush()
        return "ok" if errors[0] is None else "denied" if errors[0].code() == 29 else str(errors)

    def read(**settings):
        consumer = rd.Consumer({**plain, "auto.offset.reset": "earliest", **settings})
        consumer.subscribe(["payments", "secret"])
        while True:
            record = consumer.poll(1)
            if record is not None and not record.error():
                assert record.topic() == "payments"
                if record.value() == b"rd":
                    return consumer

    producer = rd.Producer(plain)
    for topic in TOPICS:
        print(f"{topic}: {send(producer, topic)}")
    print("topics:", *sorted(rd.Producer(plain).list_topics().topics))
    read(**{"group.id": "rd-848", "group.protocol": "consumer"}).close()
    consumer = read(**{"group.id": "rd"})
    consumer.commit(asynchronous=False)
    print("group: ok")
    producer = rd.Producer({**plain, "transactional.id": "rd"})
    producer.init_transactions()
    producer.begin_transaction()
    sent = send(producer, "payments", b"rd, committed")
    producer.send_offsets_to_transaction([rd.TopicPartition("payments", 0, 1)], consumer.consumer_group_metadata())
    producer.commit_transaction()
    print("transaction:", sent)
    consumer.close()
    login = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN", "sasl.username": "shop", "sasl.password": "test"}
    producer = rd.Producer({"bootstrap.servers": f"{host}:9094", **login})
    print("sasl:", send(producer, "payments"), send(producer, "secret"))


def kafka_python(host):
    plain = f"{host}:9092"

    def send(producer, topic, value=b"py"):
        try:
            producer.send(topic, value).get()
            return "ok"
        except kafka.errors.TopicAuthorizationFailedError:
            return "denied"

    producer = kafka.KafkaProducer(bootstrap_servers=plain)
    for topic in TOPICS:
        print(f"{topic}: {send(producer, topic)}")
    consumer = kafka.KafkaConsumer(bootstrap_servers=plain, group_id="py", auto_offset_reset="earliest")
    print("topics:", *sorted(consumer.topics()))
    consumer.subscribe(["payments", "secret"])
    for record in consumer:
        assert record.topic == "payments"
        if record.value == b"py":
            break
    consumer.commit()
    consumer.close()
    print("group: ok")
    producer = kafka.KafkaProducer(bootstrap_servers=plain, transactional_id="py")
    producer.init_transactions()
    producer.begin_transaction()
    sent = send(producer, "payments", b"py, committed")
    producer.send_offsets_to_transaction({kafka.TopicPartition("payments", 0): kafka.OffsetAndMetadata(1, "", -1)}, "py")
    producer.commit_transaction()
    print("transaction:", sent)
    login = {"sasl_mechanism": "PLAIN", "sasl_plain_username": "shop", "sasl_plain_password": "test"}
    producer = kafka.KafkaProducer(bootstrap_servers=f"{host}:9094", security_protocol="SASL_PLAINTEXT", **login)
    print("sasl:", send(producer, "payments"), send(producer, "secret"))


def load(host, port, megabytes):
    """Writes records, and reads them again."""
    settings, count = {"bootstrap.servers": f"{host}:{port}"}, int(megabytes) * 100
    producer, consumer = rd.Producer(settings), rd.Consumer({**settings, "group.id": "load"})
    _, start = consumer.get_watermark_offsets(rd.TopicPartition("payments", 0))
    for _ in range(count):
        producer.produce("payments", bytes(10_000))
    assert producer.flush() == 0
    consumer.assign([rd.TopicPartition("payments", 0, start)])
    while count > 0:
        count -= sum(not record.error() for record in consumer.consume(100, 1))


def prepare(host):
    """Creates the topics, each with a record."""
    producer = rd.Producer({"bootstrap.servers": f"{host}:9095", "log_level": 0})
    for topic in ["payments", "secret", "orders"]:
        producer.produce(topic, b"first")
    assert producer.flush(120) == 0


{"librdkafka": librdkafka, "kafka-python": kafka_python, "load": load, "prepare": prepare}[sys.argv[1]](*sys.argv[2:])
