//! Identifies users by their credentials, and looks up their permissions.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use landbridge_kvstore_store::auth::AuthStore;
use tokio::sync::watch;

use super::{
    Access, AccessError, AccessRules, AuthOptions, Credentials, KeyFingerprint, Permissions,
};
use crate::auth_token::AuthToken;
use crate::engine::Engine;

/// Users in the cache. There has to be a limit, since every certificate of the CA is a user.
const MAX_CACHED_USERS: usize = 4096;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct User {
    /// `None` without certificate and token.
    name: Option<Arc<str>>,
    /// `None` if no certificate identifies the user.
    key: Option<KeyFingerprint>,
}

/// Identifies users and knows their permissions.
#[derive(Debug)]
pub(crate) struct Authorizer {
    /// `None` if the program sets the rules.
    users: Option<(AuthOptions, Engine)>,
    cache: Mutex<PermissionCache>,
}

/// Permissions by user, for the current version of the rules.
#[derive(Debug)]
struct PermissionCache {
    source: Source,
    by_user: HashMap<User, Result<Arc<Permissions>, AccessError>>,
}

#[derive(Clone, Debug)]
enum Source {
    Rules(watch::Receiver<AccessRules>),
    Store(watch::Receiver<Arc<AuthStore>>),
}

/// A user, as identified by its credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    user: User,
    /// The revision of users and roles when the token was issued, if the token contains it.
    revision: Option<u64>,
}

/// Notifies when permissions may have changed.
#[derive(Clone, Debug)]
pub(crate) struct PermissionChanges(Source);

impl Authorizer {
    pub(crate) fn new(access: Access, engine: Engine) -> Self {
        match access {
            Access::Rules(rules) => Self::with_rules(rules),
            Access::Store(options) => {
                Self::with_source(Source::Store(engine.auth()), Some((options, engine)))
            }
        }
    }

    pub(crate) fn with_rules(rules: watch::Receiver<AccessRules>) -> Self {
        Self::with_source(Source::Rules(rules), None)
    }

    fn with_source(source: Source, users: Option<(AuthOptions, Engine)>) -> Self {
        Self {
            users,
            cache: Mutex::new(PermissionCache {
                source,
                by_user: HashMap::new(),
            }),
        }
    }

    /// The options for users in the store; `None` if the program sets the rules.
    pub(crate) fn options(&self) -> Option<&AuthOptions> {
        self.users.as_ref().map(|(options, _)| options)
    }

    /// Identifies the user: by the token if there is one, else by the certificate.
    ///
    /// # Errors
    /// [`AccessError::InvalidToken`], even if there is a valid certificate.
    pub(crate) fn identify(&self, credentials: &Credentials) -> Result<Identity, AccessError> {
        let certified = Identity {
            user: User {
                name: credentials.user.clone(),
                key: credentials.key,
            },
            revision: None,
        };
        let (Some((options, engine)), Some(token)) = (&self.users, &credentials.token) else {
            return Ok(certified);
        };
        if !engine.auth().borrow().is_enabled() {
            return Ok(certified);
        }
        let (user, revision) = match &options.token {
            AuthToken::Simple => (engine.token_user(token), None),
            AuthToken::Jwt(jwt) => match jwt.verify(token) {
                Some(claims) => (Some(claims.user), Some(claims.revision)),
                None => (None, None),
            },
            AuthToken::None => (None, None),
        };
        match user {
            Some(user) => Ok(Identity {
                user: User {
                    name: Some(user),
                    key: None,
                },
                revision,
            }),
            None => Err(AccessError::InvalidToken),
        }
    }

    /// Returns the current permissions of a user.
    ///
    /// # Errors
    /// [`AccessError`] if it has none.
    pub(crate) fn permissions(&self, identity: &Identity) -> Result<Arc<Permissions>, AccessError> {
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        let permissions = cache.permissions(&identity.user)?;
        // Version 0, of rules and of a store without users, is older than any token.
        if identity
            .revision
            .is_some_and(|revision| revision < permissions.version())
        {
            return Ok(Arc::new(Permissions::clone(&permissions).stale()));
        }
        Ok(permissions)
    }

    /// Like [`Authorizer::permissions`], but accepts tokens older than the last change of users and roles.
    pub(crate) fn permissions_by_name(
        &self,
        identity: &Identity,
    ) -> Result<Arc<Permissions>, AccessError> {
        self.permissions(&Identity {
            revision: None,
            ..identity.clone()
        })
    }

    pub(crate) fn changes(&self) -> PermissionChanges {
        PermissionChanges(
            self.cache
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .source
                .clone(),
        )
    }
}

impl Identity {
    /// The name of the user, or an empty string.
    pub(crate) fn name(&self) -> &str {
        self.user.name.as_deref().unwrap_or_default()
    }
}

impl PermissionCache {
    fn permissions(&mut self, user: &User) -> Result<Arc<Permissions>, AccessError> {
        let Self { source, by_user } = self;
        let mut cached =
            |is_outdated: bool, compute: &dyn Fn() -> Result<Permissions, AccessError>| {
                if is_outdated || by_user.len() >= MAX_CACHED_USERS {
                    by_user.clear();
                }
                if let Some(permissions) = by_user.get(user) {
                    return permissions.clone();
                }
                let permissions = compute().map(Arc::new);
                by_user.insert(user.clone(), permissions.clone());
                permissions
            };
        match source {
            Source::Rules(rules) => {
                let rules = rules.borrow_and_update();
                cached(rules.has_changed(), &|| match user {
                    User {
                        name: Some(name),
                        key: Some(key),
                    } if rules.is_revoked(name, key) => Err(AccessError::Denied),
                    User { name, .. } => rules.of(name.as_deref()),
                })
            }
            Source::Store(auth) => {
                let auth = auth.borrow_and_update();
                cached(auth.has_changed(), &|| match &user.name {
                    None if auth.is_enabled() => Err(AccessError::Anonymous),
                    user => Ok(Permissions::from_store(
                        &auth,
                        user.as_deref().unwrap_or_default(),
                    )),
                })
            }
        }
    }
}

impl PermissionChanges {
    /// Whether permissions may have changed since the last call.
    pub(crate) fn have_changed(&mut self) -> bool {
        match &mut self.0 {
            Source::Rules(rules) => rules.borrow_and_update().has_changed(),
            Source::Store(auth) => auth.borrow_and_update().has_changed(),
        }
    }

    /// Waits until permissions may have changed. Never returns if they no longer can.
    pub(crate) async fn changed(&mut self) {
        let changed = match &mut self.0 {
            Source::Rules(rules) => rules.changed().await,
            Source::Store(auth) => auth.changed().await,
        };
        if changed.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
