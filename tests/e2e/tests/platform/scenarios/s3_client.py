"""Uses a bucket with dummy keys for the given number of seconds. It retries no request."""

import io
import os
import sys
import time

import boto3
from botocore.config import Config

BUCKET = "reports"

s3 = boto3.client(
    "s3",
    region_name="eu-west-1",
    use_ssl=False,
    aws_access_key_id="dummy",
    aws_secret_access_key="dummy",
    config=Config(retries={"total_max_attempts": 1}),
)


def check_round_trip(key, size):
    data = os.urandom(size)
    s3.upload_fileobj(io.BytesIO(data), BUCKET, key)
    assert s3.get_object(Bucket=BUCKET, Key=key)["Body"].read() == data

    listed = s3.list_objects_v2(Bucket=BUCKET, Prefix=key)["Contents"]
    assert [entry["Key"] for entry in listed] == [key]
    s3.delete_object(Bucket=BUCKET, Key=key)


end = time.monotonic() + int(sys.argv[1])
while time.monotonic() < end:
    check_round_trip("2027/week 1+2.txt", 1024)
    time.sleep(0.2)

# boto3 uploads this in several parts.
check_round_trip("large.bin", 9 << 20)
