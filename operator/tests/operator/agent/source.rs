//! Tests the agent's check of the member that a backup reads, and its search for a file.

use std::fs;

use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
use pb::cluster_server::{Cluster, ClusterServer};
use tokio::runtime::Runtime;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

use super::{SAVE, Sandbox};

/// A member of the cluster `abc`. Like a real one, it needs a quorum only for a linearizable call.
struct Member {
    has_quorum: bool,
}

type Answer<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Cluster for Member {
    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Answer<pb::MemberListResponse> {
        if request.get_ref().linearizable && !self.has_quorum {
            return Err(Status::unavailable(Error::Timeout.text()));
        }
        let header = pb::ResponseHeader {
            cluster_id: 0xabc,
            ..pb::ResponseHeader::default()
        };
        Ok(Response::new(pb::MemberListResponse {
            header: Some(header),
            members: Vec::new(),
        }))
    }

    async fn member_add(&self, _: Request<pb::MemberAddRequest>) -> Answer<pb::MemberAddResponse> {
        Err(Status::permission_denied(""))
    }

    async fn member_remove(
        &self,
        _: Request<pb::MemberRemoveRequest>,
    ) -> Answer<pb::MemberRemoveResponse> {
        Err(Status::permission_denied(""))
    }

    async fn member_update(
        &self,
        _: Request<pb::MemberUpdateRequest>,
    ) -> Answer<pb::MemberUpdateResponse> {
        Err(Status::permission_denied(""))
    }

    async fn member_promote(
        &self,
        _: Request<pb::MemberPromoteRequest>,
    ) -> Answer<pb::MemberPromoteResponse> {
        Err(Status::permission_denied(""))
    }
}

#[test]
fn a_member_that_is_cut_off_or_of_another_cluster_is_not_backed_up() {
    let runtime = Runtime::new().unwrap();
    for (has_quorum, flags, refusal) in [
        (true, "--cluster-id=abc", None),
        (false, "--cluster-id=abc", Some("request timed out")),
        (false, "--cluster-id=abc --without-quorum", None),
        (true, "--cluster-id=def", Some("is abc, expected def")),
        (false, "--cluster-id=def --without-quorum", Some("expected")),
    ] {
        let _inside = runtime.enter();
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = incoming.local_addr().unwrap();
        let service = ClusterServer::new(Member { has_quorum });
        runtime.spawn(Server::builder().serve_with_incoming(service, incoming));

        let sandbox = Sandbox::new(SAVE);
        let result = sandbox.run(&format!(
            "agent backup --ballast=~/ballast --endpoint=http://{address} --file=~/b.db \
             --report=~/report {flags}"
        ));
        assert_eq!(sandbox.path("b.db").exists(), refusal.is_none(), "{flags}");
        if let Some(fragment) = refusal {
            let error = result.unwrap_err().to_string();
            assert!(error.contains(fragment), "{error}");
        }
    }
}

#[test]
fn a_search_reports_the_length_of_a_file_or_that_it_is_missing() {
    let sandbox = Sandbox::new("exit 1");
    for (name, report) in [("snapshot", "1056"), ("gone/b.db", "missing")] {
        let line = format!("agent find --file=~/{name} --report=~/report");
        sandbox.run(&line).unwrap();
        assert_eq!(fs::read_to_string(sandbox.path("report")).unwrap(), report);
    }
}
