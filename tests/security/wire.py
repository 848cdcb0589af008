"""Sends any version of any request as a given user. Uses kafka-python's message classes, and
defines the two that it lacks.
"""

import socket
import struct
from unittest import mock

import kafka.protocol.admin
import kafka.protocol.consumer
import kafka.protocol.metadata
import kafka.protocol.producer
import kafka.protocol.sasl
from kafka.protocol.api_message import ApiMessage


def fields(text):
    """Parses field specs such as `name:type name?:type names:[]type parts:[](...)`. `?` marks a
    nullable field, and `@1` a field added in version 1.
    """
    parsed, depth, start = [], 0, 0
    for index, char in enumerate(text + " "):
        depth += (char == "(") - (char == ")")
        if char != " " or depth:
            continue
        name, _, kind = text[start:index].partition(":")
        name, _, since = name.partition("@")
        field = {"name": name.rstrip("?"), "versions": f"{since or 0}+", "type": kind}
        if name.endswith("?"):
            field |= {"nullableVersions": "0+", "default": "null"}
        if kind.endswith(")"):
            kind, _, inner = kind[:-1].partition("(")
            field |= {"type": f"{kind}{field['name']}Part", "fields": fields(inner)}
        parsed.append(field)
        start = index + 1
    return parsed


def message(name, key, request, response):
    """Yields the request and response classes for an API that kafka-python lacks."""
    for kind, text in ("request", request), ("response", response):
        json = {"apiKey": key, "type": kind, "name": name + kind.title(), "validVersions": "0-1", "flexibleVersions": "0+"}
        with mock.patch("kafka.protocol.api_data.load_json", return_value=json | {"fields": fields(text)}):
            yield type(ApiMessage)(json["name"], (ApiMessage,), {})


ASSIGNMENT = "TopicPartitions:[](TopicId:uuid {}Partitions:[]int32)"
MESSAGES = [
    *message(
        "ConsumerGroupHeartbeat",
        68,
        "GroupId:string MemberId:string MemberEpoch:int32 InstanceId?:string RackId?:string RebalanceTimeoutMs:int32 "
        "SubscribedTopicNames?:[]string SubscribedTopicRegex?@1:string ServerAssignor?:string "
        "TopicPartitions?:[](TopicId:uuid Partitions:[]int32)",
        "ThrottleTimeMs:int32 ErrorCode:int16 ErrorMessage?:string MemberId?:string MemberEpoch:int32 "
        f"HeartbeatIntervalMs:int32 Assignment?:({ASSIGNMENT.format('')})",
    ),
    *message(
        "ConsumerGroupDescribe",
        69,
        "GroupIds:[]string IncludeAuthorizedOperations:bool",
        "ThrottleTimeMs:int32 Groups:[](ErrorCode:int16 ErrorMessage?:string GroupId:string GroupState:string GroupEpoch:int32 "
        "AssignmentEpoch:int32 AssignorName:string "
        "Members:[](MemberId:string InstanceId?:string RackId?:string MemberEpoch:int32 "
        "ClientId:string ClientHost:string SubscribedTopicNames:[]string SubscribedTopicRegex?:string "
        f"Assignment:({ASSIGNMENT.format('TopicName:string ')}) "
        f"TargetAssignment:({ASSIGNMENT.format('TopicName:string ')}) MemberType@1:int8) "
        "AuthorizedOperations:int32)",
    ),
]
MODULES = kafka.protocol.admin, kafka.protocol.consumer, kafka.protocol.metadata, kafka.protocol.producer, kafka.protocol.sasl
REQUESTS = {name: getattr(module, name) for module in MODULES for name in dir(module) if name.endswith("Request")}
REQUESTS |= {item.__name__: item for item in MESSAGES if item.__name__.endswith("Request")}


def build_struct(struct_class, values, version):
    """Builds a message structure from a dictionary. Omitted fields take their defaults."""
    fields = struct_class._struct.fields
    arguments = {}
    for name, value in values.items():
        field = fields[name]
        if field.is_struct_array() and value is not None:
            value = [build_struct(field.data_class, item, version) for item in value]
        elif field.is_struct() and value is not None:
            value = build_struct(field.data_class, value, version)
        arguments[name] = value
    return struct_class(version=version, **arguments)


class Connection:
    """A connection, authenticated with SASL/PLAIN if a user is given."""

    def __init__(self, address, user=None, password=None):
        host, port = address.rsplit(":", 1)
        self.stream = socket.create_connection((host, int(port)), timeout=60).makefile("rwb")
        if user:
            self.send("SaslHandshake", 1, mechanism="PLAIN")
            token = f"\0{user}\0{password or user + '-secret'}".encode()
            response = self.send("SaslAuthenticate", 1, auth_bytes=token)
            if response["error_code"]:
                raise PermissionError(response["error_message"])

    def send(self, name, version, **values):
        """Sends a request. Returns the response as a dictionary, or None if none is expected."""
        request = build_struct(REQUESTS[f"{name}Request"], values, version)
        request.with_header(correlation_id=1, client_id="wire")
        self.stream.write(request.encode(version=version, header=True, framed=True))
        self.stream.flush()
        if not request.expect_response():
            return None
        head = self.stream.read(4)
        if len(head) < 4:
            raise ConnectionError("closed")
        body = self.stream.read(struct.unpack(">i", head)[0])
        return request.header.get_response_class().decode(body, header=True).to_dict()
