//! Manages the users and roles in the store. This module identifies the caller and proposes the
//! change. The store checks the change again when it applies it.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use landbridge_kvstore_store::Store;
use landbridge_kvstore_store::auth::{
    AuthChange, AuthCommand, AuthError, AuthOutcome, AuthStore, Permission, PermissionKind,
};
use tonic::{Request, Status};

use super::super::proto::{authpb, etcdserverpb as pb};
use super::super::service::Service;
use super::super::status;
use crate::access::AuthOptions;
use crate::access::Credentials;
use crate::auth_token::{AuthToken, random_secret};
use crate::engine::{Command, Outcome};

/// Returns the error that rejects calls to manage users and roles, for a store that runs inside
/// another program which defines the permissions itself.
pub(super) fn configured() -> Status {
    status::unimplemented(
        "users and their permissions are configured, and cannot be changed through this API",
    )
}

impl Service {
    /// Returns the authentication settings that apply when users are managed through the Auth API.
    ///
    /// # Errors
    /// Fails if the Auth API is unavailable because the program that embeds the store defines the
    /// permissions itself. Callers without root permissions get an access error instead of that
    /// explanation.
    pub(super) fn auth_options<T>(&self, request: &Request<T>) -> Result<&AuthOptions, Status> {
        if let Some(options) = self.authorizer().options() {
            return Ok(options);
        }
        self.permissions(&Credentials::of(request.extensions()))?
            .root()?;
        Err(configured())
    }

    /// Returns the caller's user name. The name is empty if the caller has no credentials or
    /// authentication is disabled.
    async fn name_of(&self, credentials: &Credentials) -> Result<String, Status> {
        let identity = match self.authorizer().identify(credentials) {
            // Catch up with the leader and retry, because another member may have just issued the
            // auth token.
            Err(_) => {
                self.engine().read_barrier().await?;
                self.authorizer().identify(credentials)?
            }
            Ok(identity) => identity,
        };
        Ok(identity.name().to_owned())
    }

    /// Checks that the caller is root, and proposes a change to users or roles through Raft.
    pub(super) async fn change<T>(
        &self,
        request: Request<T>,
        change: impl AsyncFnOnce(T, &AuthOptions) -> Result<AuthChange, Status>,
    ) -> Result<pb::ResponseHeader, Status> {
        let options = self.auth_options(&request)?;
        let caller = self.name_of(&Credentials::of(request.extensions())).await?;

        let check_root = || self.engine().auth().borrow().check_root(&caller);
        // Reject unauthorized callers early, so that they cannot make the server hash passwords.
        // Check again after a read barrier, because the root role may have been granted a moment
        // ago.
        if check_root().is_err() {
            self.engine().read_barrier().await?;
            check_root().map_err(status::auth_refused)?;
        }

        let change = change(request.into_inner(), options).await?;
        let (header, _) = self
            .propose(Command::Auth(AuthCommand { by: caller, change }))
            .await?;
        Ok(header)
    }

    /// Reads the current users and roles on behalf of the caller.
    pub(super) async fn read_users<T, R>(
        &self,
        request: &Request<T>,
        read: impl FnOnce(&AuthStore, &str) -> Result<R, AuthError>,
    ) -> Result<(pb::ResponseHeader, R), Status> {
        let caller = self.name_of(&Credentials::of(request.extensions())).await?;
        self.engine().read_barrier().await?;

        let (revision, result) = self
            .engine()
            .read_state(|store, auth| (Store::revision(store), read(auth, &caller)));
        Ok((self.header(revision), result.map_err(status::auth_refused)?))
    }

    /// Hashes the password of a new user.
    pub(super) async fn hashed(
        &self,
        password: String,
        options: &AuthOptions,
    ) -> Result<Bytes, Status> {
        self.passwords().hash(password, options.bcrypt_cost).await
    }

    /// Hashes a changed password. A client may send the hash instead, in base64.
    pub(super) async fn rehashed(
        &self,
        password: String,
        hash: String,
        options: &AuthOptions,
    ) -> Result<Option<Bytes>, Status> {
        if password.is_empty() {
            return Ok(STANDARD.decode(hash).ok().map(Bytes::from));
        }
        self.hashed(password, options).await.map(Some)
    }

    /// Verifies a user's password, and returns the response header and a new auth token.
    pub(super) async fn authenticated(
        &self,
        name: String,
        password: String,
        options: &AuthOptions,
    ) -> Result<(pb::ResponseHeader, String), Status> {
        self.engine().read_barrier().await?;
        loop {
            let auth = self.engine().auth().borrow().clone();
            if !auth.is_enabled() {
                return Err(status::auth_refused(AuthError::NotEnabled));
            }

            let authentication_failed = || status::auth_refused(AuthError::AuthenticationFailed);
            let user = auth.user(&name).ok_or_else(authentication_failed)?;
            if user.no_password {
                return Err(status::auth_refused(AuthError::NoPasswordUser));
            }
            let is_password_correct = self
                .passwords()
                .verify(password.clone(), user.password_hash.clone())
                .await?;
            if !is_password_correct {
                return Err(authentication_failed());
            }

            let response = match &options.token {
                AuthToken::None => return Err(authentication_failed()),
                AuthToken::Jwt(jwt) => {
                    // Return etcd's error message if this member cannot sign the JWT because it has
                    // only the public key.
                    let token = jwt.sign(&name, auth.revision()).ok_or_else(|| {
                        Status::unknown("auth: token signing attempted with verify-only key")
                    })?;
                    (self.header_now(), token)
                }
                AuthToken::Simple => self.simple_token(&name).await?,
            };

            // Authenticate again if users or roles changed while the password was being verified,
            // because that password may no longer be valid.
            if self.engine().auth().borrow().revision() == auth.revision() {
                return Ok(response);
            }
        }
    }

    async fn simple_token(&self, name: &str) -> Result<(pb::ResponseHeader, String), Status> {
        let secret = random_secret().map_err(|error| Status::internal(error.to_string()))?;
        let change = AuthChange::Authenticate {
            user: name.to_owned(),
            secret,
        };
        let command = Command::Auth(AuthCommand {
            by: String::new(),
            change,
        });

        match self.propose(command).await? {
            (header, Outcome::Auth(AuthOutcome::Authenticated { token, .. })) => {
                Ok((header, token))
            }
            (_, outcome) => Err(Status::internal(format!(
                "landbridge: bug: the outcome does not match the command: {outcome:?}"
            ))),
        }
    }
}

pub(super) fn permission_from_proto(permission: authpb::Permission) -> Permission {
    let authpb::Permission {
        perm_type,
        key,
        range_end,
    } = permission;
    Permission {
        kind: PermissionKind::from_number(perm_type),
        key,
        range_end,
    }
}

pub(super) fn permission_to_proto(permission: &Permission) -> authpb::Permission {
    let Permission {
        kind,
        key,
        range_end,
    } = permission;
    authpb::Permission {
        perm_type: kind.number(),
        key: key.clone(),
        range_end: range_end.clone(),
    }
}
