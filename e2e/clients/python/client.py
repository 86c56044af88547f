"""Uses a store through python-etcd3. e2e/tests/wire/clients.rs describes the arguments."""

import sys
from urllib.parse import urlparse

import etcd3
import grpc
from etcd3 import etcdrpc
from etcd3.etcdrpc.auth_pb2 import Permission

KEY = "python/key"


def connect(user, url):
    address = urlparse(url)
    return etcd3.client(
        address.hostname,
        address.port,
        ca_cert="ca.crt",
        cert_cert="client.crt",
        cert_key="client.key",
        user=user,
        password="secret",
    )


def add_user(root):
    # The library has only generated stubs for these calls.
    auth = etcdrpc.AuthStub(root.channel)
    own = Permission(
        permType=Permission.READWRITE, key=b"python/", range_end=b"python0"
    )
    lock = Permission(permType=Permission.READWRITE, key=b"/locks/python")
    grant = etcdrpc.AuthRoleGrantPermissionRequest
    for call, request in [
        (auth.RoleAdd, etcdrpc.AuthRoleAddRequest(name="python")),
        (auth.RoleGrantPermission, grant(name="python", perm=own)),
        (auth.RoleGrantPermission, grant(name="python", perm=lock)),
        (auth.UserAdd, etcdrpc.AuthUserAddRequest(name="python", password="secret")),
        (
            auth.UserGrantRole,
            etcdrpc.AuthUserGrantRoleRequest(user="python", role="python"),
        ),
    ]:
        call(request, metadata=root.metadata)


def main(urls):
    root = connect("root", urls[0])
    add_user(root)
    client = connect("python", urls[1])
    try:
        client.put("other", "v")
        raise AssertionError("a write outside the role succeeded")
    except grpc.RpcError as error:
        assert error.code() == grpc.StatusCode.PERMISSION_DENIED, error
    print("auth")

    client.put(KEY, "1")
    assert root.get(KEY)[0] == b"1"
    print("kv")

    swap = (
        [client.transactions.value(KEY) == "1"],
        [client.transactions.put(KEY, "2")],
        [],
    )
    assert client.transaction(*swap)[0]
    assert not client.transaction(*swap)[0]
    print("txn")

    events, cancel = client.watch("python/watched")
    root.put("python/watched", "v")
    assert next(events).value == b"v"
    cancel()
    print("watch")

    lease = client.lease(600)
    client.put(KEY, "3", lease=lease)
    assert lease.refresh()[0].TTL == 600
    lease.revoke()
    assert client.get(KEY)[0] is None
    print("lease")

    other = root.lock("python")
    with client.lock("python") as held:
        assert held.is_acquired()
        assert not other.acquire(timeout=0)
    assert other.acquire()
    print("lock")


if __name__ == "__main__":
    main(sys.argv[1:])
