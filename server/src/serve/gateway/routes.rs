//! Maps the gateway's paths to gRPC methods.
//!
//! etcd: the `google.api.http` options in api/etcdserverpb/rpc.proto.

use std::collections::HashMap;
use std::sync::LazyLock;

use http::Uri;
use prost_reflect::{DescriptorPool, MethodDescriptor};

const PREFIXES: [&str; 2] = ["/v3/", "/v3beta/"];
const PACKAGES: [&str; 3] = ["etcdserverpb", "v3lockpb", "v3electionpb"];

/// The path after the prefix, the service, the method.
const PATHS: &[(&str, &str, &str)] = &[
    ("kv/range", "KV", "Range"),
    ("kv/put", "KV", "Put"),
    ("kv/deleterange", "KV", "DeleteRange"),
    ("kv/txn", "KV", "Txn"),
    ("kv/compaction", "KV", "Compact"),
    ("watch", "Watch", "Watch"),
    ("lease/grant", "Lease", "LeaseGrant"),
    ("lease/revoke", "Lease", "LeaseRevoke"),
    ("kv/lease/revoke", "Lease", "LeaseRevoke"),
    ("lease/keepalive", "Lease", "LeaseKeepAlive"),
    ("lease/timetolive", "Lease", "LeaseTimeToLive"),
    ("kv/lease/timetolive", "Lease", "LeaseTimeToLive"),
    ("lease/leases", "Lease", "LeaseLeases"),
    ("kv/lease/leases", "Lease", "LeaseLeases"),
    ("cluster/member/add", "Cluster", "MemberAdd"),
    ("cluster/member/remove", "Cluster", "MemberRemove"),
    ("cluster/member/update", "Cluster", "MemberUpdate"),
    ("cluster/member/list", "Cluster", "MemberList"),
    ("cluster/member/promote", "Cluster", "MemberPromote"),
    ("maintenance/alarm", "Maintenance", "Alarm"),
    ("maintenance/status", "Maintenance", "Status"),
    ("maintenance/defragment", "Maintenance", "Defragment"),
    ("maintenance/hash", "Maintenance", "Hash"),
    ("maintenance/hashkv", "Maintenance", "HashKV"),
    ("maintenance/snapshot", "Maintenance", "Snapshot"),
    (
        "maintenance/transfer-leadership",
        "Maintenance",
        "MoveLeader",
    ),
    ("maintenance/downgrade", "Maintenance", "Downgrade"),
    ("auth/enable", "Auth", "AuthEnable"),
    ("auth/disable", "Auth", "AuthDisable"),
    ("auth/status", "Auth", "AuthStatus"),
    ("auth/authenticate", "Auth", "Authenticate"),
    ("auth/user/add", "Auth", "UserAdd"),
    ("auth/user/get", "Auth", "UserGet"),
    ("auth/user/list", "Auth", "UserList"),
    ("auth/user/delete", "Auth", "UserDelete"),
    ("auth/user/changepw", "Auth", "UserChangePassword"),
    ("auth/user/grant", "Auth", "UserGrantRole"),
    ("auth/user/revoke", "Auth", "UserRevokeRole"),
    ("auth/role/add", "Auth", "RoleAdd"),
    ("auth/role/get", "Auth", "RoleGet"),
    ("auth/role/list", "Auth", "RoleList"),
    ("auth/role/delete", "Auth", "RoleDelete"),
    ("auth/role/grant", "Auth", "RoleGrantPermission"),
    ("auth/role/revoke", "Auth", "RoleRevokePermission"),
    ("lock/lock", "Lock", "Lock"),
    ("lock/unlock", "Lock", "Unlock"),
    ("election/campaign", "Election", "Campaign"),
    ("election/proclaim", "Election", "Proclaim"),
    ("election/leader", "Election", "Leader"),
    ("election/observe", "Election", "Observe"),
    ("election/resign", "Election", "Resign"),
];

#[derive(Debug)]
pub(super) struct Route {
    pub(super) method: MethodDescriptor,
    pub(super) grpc_path: Uri,
}

/// Built on the first gateway request, which most members never receive.
static ROUTES: LazyLock<HashMap<&str, Route>> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(ballast_api::DESCRIPTORS).expect("the build wrote them");
    let route = |&(path, service, name)| {
        let service = PACKAGES
            .iter()
            .find_map(|package| pool.get_service_by_name(&format!("{package}.{service}")))?;
        let method = service.methods().find(|method| method.name() == name)?;
        let grpc_path = format!("/{}/{name}", service.full_name()).parse().ok()?;
        Some((path, Route { method, grpc_path }))
    };
    let routes: Option<_> = PATHS.iter().map(route).collect();
    routes.expect("each path names a method")
});

/// Whether the path belongs to the gateway, even if the response is "Not Found".
pub(crate) fn covers(path: &str) -> bool {
    PREFIXES.iter().any(|prefix| path.starts_with(prefix))
}

pub(super) fn find(path: &str) -> Option<&'static Route> {
    ROUTES.get(
        PREFIXES
            .iter()
            .find_map(|prefix| path.strip_prefix(prefix))?,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_client_method_except_range_stream_has_a_path() {
        let pool = find("/v3/watch").unwrap().method.parent_pool();
        let mut without = Vec::new();
        for service in pool
            .services()
            .filter(|service| PACKAGES.contains(&service.package_name()))
        {
            let missing = service
                .methods()
                .filter(|method| ROUTES.values().all(|route| route.method != *method));
            without.extend(missing.map(|method| method.name().to_owned()));
        }
        assert_eq!(without, ["RangeStream"]);
    }
}
