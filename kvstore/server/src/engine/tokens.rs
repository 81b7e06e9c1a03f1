//! Stores simple (non-JWT) auth tokens. One member creates a token and replicates it through Raft.
//! The token is then valid on every member that has applied the log entry.
//!
//! Invariants:
//! - Tokens are kept in memory only. A token expires if it is not used for its time to live.
//! - There are at most [`CAPACITY`] tokens. Beyond that, those that would expire first are dropped.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use landbridge_kvstore_store::auth::AuthOutcome;

/// The maximum number of auth tokens, each of which takes about 200 bytes. Beyond this limit, the
/// tokens closest to expiry are evicted. Filling the table is costly for a client, because each new
/// token requires a password check.
const CAPACITY: usize = 1 << 15;

#[derive(Debug)]
pub(super) struct Tokens {
    ttl: Duration,
    by_text: HashMap<String, Token>,
}

#[derive(Debug)]
struct Token {
    user: Arc<str>,
    expires: Instant,
}

impl Tokens {
    pub(super) fn new(ttl: Duration) -> Self {
        Self {
            ttl,
            by_text: HashMap::new(),
        }
    }

    /// Adds or revokes auth tokens after a login or another auth command has been applied.
    pub(super) fn update(&mut self, now: Instant, outcome: &AuthOutcome) {
        match outcome {
            AuthOutcome::Done => {}
            AuthOutcome::Disabled => self.clear(),
            AuthOutcome::TokensRevoked { user } => {
                self.by_text.retain(|_, token| *token.user != **user);
            }
            AuthOutcome::Authenticated { user, token: text } => {
                self.make_room(now);
                let token = Token {
                    user: user.as_str().into(),
                    expires: now + self.ttl,
                };
                self.by_text.insert(text.clone(), token);
            }
        }
    }

    pub(super) fn clear(&mut self) {
        self.by_text.clear();
    }

    /// Returns the user that an auth token belongs to, and extends the token's lifetime.
    pub(super) fn user(&mut self, now: Instant, text: &str) -> Option<Arc<str>> {
        let token = self.by_text.get_mut(text)?;
        if token.expires <= now {
            self.by_text.remove(text);
            return None;
        }
        token.expires = now + self.ttl;
        Some(Arc::clone(&token.user))
    }

    fn make_room(&mut self, now: Instant) {
        if self.by_text.len() < CAPACITY {
            return;
        }

        self.by_text.retain(|_, token| token.expires > now);
        // If the token table is still full, evict the quarter that expires first, so that the next
        // logins do not have to scan it again.
        if self.by_text.len() >= CAPACITY {
            let mut expiries: Vec<Instant> =
                self.by_text.values().map(|token| token.expires).collect();
            let (_, expiry_cutoff, _) = expiries.select_nth_unstable(CAPACITY / 4);
            let expiry_cutoff = *expiry_cutoff;
            self.by_text
                .retain(|_, token| token.expires > expiry_cutoff);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_mins(5);

    fn assign(tokens: &mut Tokens, now: Instant, user: &str, secret: &str) {
        let token = format!("{secret}.7");
        tokens.update(
            now,
            &AuthOutcome::Authenticated {
                user: user.into(),
                token,
            },
        );
    }

    #[test]
    fn a_token_is_valid_as_long_as_it_is_used() {
        let (mut tokens, start) = (Tokens::new(TTL), Instant::now());
        assign(&mut tokens, start, "a", "x");
        assert_eq!(tokens.user(start + TTL / 2, "x.7").as_deref(), Some("a"));
        assert_eq!(tokens.user(start + TTL, "x.7").as_deref(), Some("a"));
        assert_eq!(tokens.user(start, "x.8"), None);
        assert_eq!(tokens.user(start + TTL * 2, "x.7"), None);
        assert_eq!(
            tokens.user(start, "x.7"),
            None,
            "an expired token is not renewed"
        );
    }

    #[test]
    fn a_changed_password_revokes_the_tokens_of_its_user_only() {
        let (mut tokens, now) = (Tokens::new(TTL), Instant::now());
        assign(&mut tokens, now, "a", "x");
        assign(&mut tokens, now, "b", "y");
        tokens.update(now, &AuthOutcome::TokensRevoked { user: "a".into() });
        assert_eq!(tokens.user(now, "x.7"), None);
        assert_eq!(tokens.user(now, "y.7").as_deref(), Some("b"));
        tokens.update(now, &AuthOutcome::Disabled);
        assert_eq!(tokens.user(now, "y.7"), None);
    }

    #[test]
    fn the_number_of_tokens_is_bounded_and_the_newest_are_kept() {
        let (mut tokens, start) = (Tokens::new(TTL), Instant::now());
        for (step, secret) in (0u32..).zip(0..CAPACITY * 2) {
            assign(
                &mut tokens,
                start + Duration::from_micros(1) * step,
                "a",
                &secret.to_string(),
            );
            assert!(tokens.by_text.len() <= CAPACITY);
        }
        let newest = format!("{}.7", CAPACITY * 2 - 1);
        assert!(tokens.user(start, &newest).is_some());
    }
}
