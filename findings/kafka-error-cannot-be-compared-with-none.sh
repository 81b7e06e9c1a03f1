#!/usr/bin/env bash
# In confluent-kafka for Python, comparing a KafkaError with None by `==` leaves an exception pending. A later call fails with it.
#
# Seen with confluent-kafka 2.16.2 and Python 3.11:
#
#   SystemError, caused by TypeError: 'NoneType' object cannot be interpreted as an integer
#
# A delivery callback gets None or a KafkaError. So `errors == [None]` works while all records are delivered, and raises at the
# first one that a broker refuses. Use `is None`.
#
# This script needs pip. It fails if the behaviour changes.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
pip3 install --quiet --target "$folder" confluent-kafka==2.16.2 2> /dev/null

seen=$(PYTHONPATH=$folder python3 - <<'END'
from confluent_kafka import KafkaError

errors = [KafkaError(KafkaError.TOPIC_AUTHORIZATION_FAILED)]
try:
    print("delivered" if errors == [None] else errors[0].code())
except SystemError as error:
    print(f"SystemError, caused by {type(error.__cause__).__name__}: {error.__cause__}")
END
)
echo "$seen"
[ "$seen" = "SystemError, caused by TypeError: 'NoneType' object cannot be interpreted as an integer" ] ||
    { echo "the behaviour has changed" >&2; exit 1; }
