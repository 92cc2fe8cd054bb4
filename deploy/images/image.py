#!/usr/bin/env python3
"""Makes a container image from a folder, without a container engine and without a registry.

  image.py OUT.tar NAME:TAG FOLDER UID [COMMAND [ARGUMENT...]]

Writes an OCI image layout with one layer, which `ctr images import`, `kind load image-archive`, `k3d image import`,
`skopeo copy oci-archive:` and `docker load` read. The same folder gives the same bytes. All files belong to root;
the processes run as UID. The image has no entrypoint, only this command, which `kubectl` and the charts replace.
With ENTRYPOINT=1 the command is the entrypoint, for manifests that give only arguments. ARCH=arm64 names another architecture than this one.
Source: https://github.com/opencontainers/image-spec (image-layout.md, config.md)
"""
import gzip
import hashlib
import io
import json
import os
import platform
import sys
import tarfile

ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}


def of_root(info):
    info.uid = info.gid = 0
    info.uname = info.gname = ""
    info.mtime = 0
    return info


def layer(folder):
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as tar:
        for entry in sorted(os.listdir(folder)):
            tar.add(os.path.join(folder, entry), entry, filter=of_root)
    return data.getvalue()


def main(out, name, folder, user, *command):
    with tarfile.open(out + ".new", "w") as tar:

        def put(path, data):
            info = tarfile.TarInfo(path)
            info.size = len(data)
            tar.addfile(info, io.BytesIO(data))

        def blob(kind, data):
            digest = hashlib.sha256(data).hexdigest()
            put("blobs/sha256/" + digest, data)
            return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": "sha256:" + digest, "size": len(data)}

        files = layer(folder)
        packed = blob("layer.v1.tar+gzip", gzip.compress(files, 1, mtime=0))
        config = {
            "architecture": os.environ.get("ARCH") or ARCHITECTURES[platform.machine()],
            "os": "linux",
            "config": {"User": f"{user}:{user}", "Entrypoint" if os.environ.get("ENTRYPOINT") else "Cmd": list(command), "Env": ["PATH=/usr/sbin:/usr/bin"]},
            "rootfs": {"type": "layers", "diff_ids": ["sha256:" + hashlib.sha256(files).hexdigest()]},
        }
        manifest = {
            "schemaVersion": 2,
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": blob("config.v1+json", json.dumps(config).encode()),
            "layers": [packed],
        }
        entry = blob("manifest.v1+json", json.dumps(manifest).encode())
        # containerd takes the name from the first, others from the second.
        entry["annotations"] = {"io.containerd.image.name": name, "org.opencontainers.image.ref.name": name.rpartition(":")[2]}
        put("index.json", json.dumps({"schemaVersion": 2, "manifests": [entry]}).encode())
        # Docker's classic image store reads only this file. Source: Moby, daemon/internal/image/tarexport/load.go
        paths = ["blobs/" + part["digest"].replace(":", "/") for part in (manifest["config"], packed)]
        put("manifest.json", json.dumps([{"Config": paths[0], "RepoTags": [name], "Layers": paths[1:]}]).encode())
        put("oci-layout", b'{"imageLayoutVersion":"1.0.0"}')
    os.replace(out + ".new", out)


if __name__ == "__main__":
    if len(sys.argv) < 5:
        sys.exit(__doc__)
    main(*sys.argv[1:])
