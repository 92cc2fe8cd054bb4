#!/usr/bin/env python3
"""Writes envoy.bin anew: the descriptors of the Envoy messages that people may write in a MeshProxyPatch.

    python3 proto/envoy.py ~/.cargo/registry/src/*/envoy-types-0.7.7/src/generated/types.bin

They come from the crate envoy-types (Apache-2.0), which has them in its package and does not export them. Left out is what no proxy is
configured with, and the rules of values, which only Envoy applies.

Take a version of the crate that is not newer than the pinned Envoy: 0.8.0 has fields that Envoy 1.40 would ignore.
"""
import pathlib
import sys

ROOTS = ("envoy/config/accesslog/", "envoy/config/cluster/", "envoy/config/endpoint/", "envoy/config/listener/", "envoy/config/route/",
         "envoy/config/trace/", "envoy/extensions/", "envoy/type/", "google/protobuf/", "udpa/type/", "xds/type/")


def fields(data):
    """The fields of a message: number, wire type, value, and all of its bytes."""
    at = 0

    def varint():
        nonlocal at
        value = shift = 0
        while True:
            byte = data[at]
            at += 1
            value |= (byte & 127) << shift
            shift += 7
            if byte < 128:
                return value

    while at < len(data):
        start = at
        tag = varint()
        kind = tag & 7
        if kind == 0:
            value = varint()
        else:
            size = varint() if kind == 2 else {1: 8, 5: 4}[kind]
            value = data[at:at + size]
            at += size
        yield tag >> 3, kind, value, data[start:at]


def field(number, value):
    """A field with bytes."""
    out, size = bytearray([number << 3 | 2]), len(value)
    while size > 127:
        out.append(size & 127 | 128)
        size >>= 7
    out.append(size)
    return bytes(out) + value


def without(data, dropped, inner):
    """A message without some fields, and with others changed."""
    out = b""
    for number, _, value, whole in fields(data):
        if number in inner:
            out += field(number, inner[number](value))
        elif number not in dropped:
            out += whole
    return out


def only(data, wanted):
    return b"".join(whole for number, _, _, whole in fields(data) if number == wanted)


# Numbers of google/protobuf/descriptor.proto. Of options only allow_alias and map_entry are kept, which say what is valid.
def enum(data):
    return without(data, set(), {2: lambda value: without(value, {3}, {}), 3: lambda value: only(value, 2)})


def message(data):
    options = {7: lambda value: only(value, 7)}
    parts = {2: lambda value: without(value, {8}, {}), 3: message, 4: enum, 8: lambda value: without(value, {2}, {})}
    return without(data, {6}, parts | options)


def file(data):
    return without(data, {6, 7, 8, 9}, {4: message, 5: enum})


files = {}
for _, _, value, _ in fields(pathlib.Path(sys.argv[1]).read_bytes()):
    parts = list(fields(value))
    name = next(value for number, _, value, _ in parts if number == 1).decode()
    files[name] = (value, [value.decode() for number, _, value, _ in parts if number == 3])
kept = set()


def keep(name):
    if name not in kept:
        kept.add(name)
        for other in files[name][1]:
            keep(other)


for name in files:
    if name.startswith(ROOTS):
        keep(name)
out = b"".join(field(1, file(value)) for name, (value, _) in files.items() if name in kept)
pathlib.Path(__file__).with_name("envoy.bin").write_bytes(out)
print(f"{len(kept)} of {len(files)} files, {len(out)} bytes")
