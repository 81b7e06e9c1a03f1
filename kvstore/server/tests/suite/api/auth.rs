//! Users and roles: scripts of requests, whose responses are compared with etcd's line by line.
//!
//! The lines in `auth/*.txt` are etcd's. Permissions concern a whole store, so each script has a store of its
//! own.

mod etcdctl;
mod keys;
mod leases;
mod management;
mod members;
mod newer_versions;
mod tls;
mod tokens;

use std::fmt::{Debug, Write};

use landbridge_kvstore_server::AuthOptions;
use landbridge_kvstore_server::grpc::proto::{authpb, etcdserverpb as pb};
use landbridge_lab::requirement::{Requirement, met};
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::api::store::{Client, TestStore, start_etcd};

/// Cheap passwords, and a commit after each write. With users in its write buffer, etcd 3.5 can deny root a request.
const ETCD_FLAGS: [&str; 4] = ["--bcrypt-cost", "4", "--backend-batch-limit", "1"];

/// A line for each request with its response.
#[derive(Default)]
struct Transcript(String);

impl Transcript {
    /// Adds a line with those parts of a response that are the same in every store.
    fn note<T, R: Debug>(
        &mut self,
        asked: &str,
        answer: Result<Response<T>, Status>,
        shown: impl FnOnce(T) -> R,
    ) -> Option<()> {
        let answer = answer.map(|answer| shown(answer.into_inner()));
        let written = match &answer {
            Ok(shown) => writeln!(self.0, "{asked}: {shown:?}"),
            Err(status) => writeln!(
                self.0,
                "{asked}: {:?} {:?}",
                status.code(),
                status.message()
            ),
        };
        written.unwrap();
        answer.ok().map(drop)
    }

    fn done<T>(&mut self, asked: &str, answer: Result<Response<T>, Status>) {
        self.note(asked, answer, |_| ());
    }
}

/// A client, with the token of a user or without one.
#[derive(Clone, Debug)]
struct User {
    channel: Channel,
    token: Option<String>,
}

impl User {
    fn anonymous(channel: Channel) -> Self {
        Self {
            channel,
            token: None,
        }
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request
                .metadata_mut()
                .insert("token", token.parse().unwrap());
        }
        request
    }

    fn auth(&self) -> AuthClient<Channel> {
        AuthClient::new(self.channel.clone())
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone())
    }

    fn lease(&self) -> LeaseClient<Channel> {
        LeaseClient::new(self.channel.clone())
    }

    async fn authenticate(
        &self,
        name: &str,
        password: &str,
    ) -> Result<Response<pb::AuthenticateResponse>, Status> {
        let request = pb::AuthenticateRequest {
            name: name.into(),
            password: password.into(),
        };
        self.auth().authenticate(self.request(request)).await
    }

    /// Returns a client of the same channel with a token.
    async fn log_in(&self, name: &str, password: &str) -> Self {
        let token = self
            .authenticate(name, password)
            .await
            .unwrap()
            .into_inner()
            .token;
        Self {
            token: Some(token),
            ..self.clone()
        }
    }

    async fn user_add(
        &self,
        name: &str,
        password: &str,
    ) -> Result<Response<pb::AuthUserAddResponse>, Status> {
        let (name, password) = (name.into(), password.into());
        let request = pb::AuthUserAddRequest {
            name,
            password,
            ..Default::default()
        };
        self.auth().user_add(self.request(request)).await
    }

    async fn role_add(&self, name: &str) -> Result<Response<pb::AuthRoleAddResponse>, Status> {
        self.auth()
            .role_add(self.request(pb::AuthRoleAddRequest { name: name.into() }))
            .await
    }

    async fn grant_role(
        &self,
        user: &str,
        role: &str,
    ) -> Result<Response<pb::AuthUserGrantRoleResponse>, Status> {
        let request = pb::AuthUserGrantRoleRequest {
            user: user.into(),
            role: role.into(),
        };
        self.auth().user_grant_role(self.request(request)).await
    }

    /// `perm_type` is 0 for read, 1 for write, 2 for both.
    async fn grant(
        &self,
        role: &str,
        perm_type: i32,
        key: &'static str,
        range_end: &'static str,
    ) -> Result<Response<pb::AuthRoleGrantPermissionResponse>, Status> {
        let perm = authpb::Permission {
            perm_type,
            key: key.into(),
            range_end: range_end.into(),
        };
        let request = pb::AuthRoleGrantPermissionRequest {
            name: role.into(),
            perm: Some(perm),
        };
        self.auth()
            .role_grant_permission(self.request(request))
            .await
    }

    async fn enable(&self) -> Result<Response<pb::AuthEnableResponse>, Status> {
        self.auth()
            .auth_enable(self.request(pb::AuthEnableRequest {}))
            .await
    }

    /// Adds a user with a role of the same name.
    async fn add_user_with_role(
        &self,
        name: &str,
        permissions: &[(i32, &'static str, &'static str)],
    ) {
        self.user_add(name, "secret").await.unwrap();
        self.role_add(name).await.unwrap();
        for (kind, key, end) in permissions {
            self.grant(name, *kind, key, end).await.unwrap();
        }
        self.grant_role(name, name).await.unwrap();
    }

    /// Enables authentication and returns the root user.
    async fn enable_auth(&self) -> Self {
        self.user_add("root", "secret").await.unwrap();
        self.grant_role("root", "root").await.unwrap();
        self.enable().await.unwrap();
        self.log_in("root", "secret").await
    }

    async fn put(&self, key: &'static str) -> Result<Response<pb::PutResponse>, Status> {
        self.kv().put(self.request(put(key))).await
    }

    async fn get(
        &self,
        key: &'static str,
        end: &'static str,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        self.kv().range(self.request(range(key, end))).await
    }

    async fn auth_status(&self) -> Result<Response<pb::AuthStatusResponse>, Status> {
        self.auth()
            .auth_status(self.request(pb::AuthStatusRequest {}))
            .await
    }
}

fn put(key: &'static str) -> pb::PutRequest {
    pb::PutRequest {
        key: key.into(),
        ..Default::default()
    }
}

fn range(key: &'static str, range_end: &'static str) -> pb::RangeRequest {
    pb::RangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        ..Default::default()
    }
}

fn keys(response: pb::RangeResponse) -> Vec<bytes::Bytes> {
    response
        .kvs
        .into_iter()
        .map(|kv| kv.key().to_vec().into())
        .collect()
}

/// Options with the lowest cost for checking passwords.
fn cheap_passwords() -> AuthOptions {
    AuthOptions {
        bcrypt_cost: 4,
        ..AuthOptions::default()
    }
}

/// Runs a script against ours, and against etcd if it is there.
async fn compare(expected: &str, script: impl AsyncFn(User) -> Transcript) {
    let ours =
        TestStore::start_with_users(tempfile::tempdir().unwrap(), cheap_passwords(), None).await;
    let client = Client::connect(&ours.endpoint("http"), "").await;
    let written = script(User::anonymous(client.channel)).await.0;
    ours.stop().await;
    if met(&[Requirement::Etcd]) {
        let etcd = start_etcd(&ETCD_FLAGS);
        let client = Client::connect(&etcd.endpoint, "").await;
        let etcds = script(User::anonymous(client.channel)).await.0;
        assert_lines(&etcds, expected, "etcd's lines and the recorded ones");
    }
    assert_lines(&written, expected, "our lines and etcd's");
}

fn assert_lines(one: &str, other: &str, which: &str) {
    if std::env::var_os("LANDBRIDGE_SHOW_LINES").is_some() {
        println!("{one}");
    }
    let different = one
        .lines()
        .zip(other.lines())
        .find(|(one, other)| one != other);
    assert_eq!(different, None, "{which}");
    assert_eq!(
        one.lines().count(),
        other.lines().count(),
        "{which}:\n{one}"
    );
}

fn assert_denied<T: Debug>(outcome: Result<T, Status>) {
    crate::api::conformance::assert_refused(
        outcome,
        Code::PermissionDenied,
        "etcdserver: permission denied",
    );
}
