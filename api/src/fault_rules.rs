//! Validates fault injection requests. The apiserver and the agents apply the same rules.

use crate::faults::fault::Target;
use crate::faults::{Direction, Effect, Fault, InjectRequest, Remote};

/// The maximum lease duration of an injected fault. It also bounds the fault's deadline in the
/// kernel, so that a fault expires soon after `clusterctl drill` stops renewing it.
pub const MAX_LEASE_MILLIS: u32 = 60_000;
/// The packet loss rate ([`Effect::loss`], in thousandths) at which all packets are dropped.
pub const ALL: u32 = 1000;
const MAX_DELAY_MILLIS: u32 = 10_000;
const MAX_ID_LEN: usize = 63;

impl InjectRequest {
    /// Validates the request and returns the fault to inject.
    ///
    /// # Errors
    /// A sentence for the user that says which field is wrong.
    pub fn checked(&self) -> Result<&Fault, String> {
        let fault = self.fault.as_ref().ok_or("the request has no fault")?;
        fault.check()?;

        let lease = self.lease_millis;
        if !self.dry_run && !(1..=MAX_LEASE_MILLIS).contains(&lease) {
            return Err(format!(
                "the lease is {lease} ms; it must be between 1 and {MAX_LEASE_MILLIS}"
            ));
        }
        Ok(fault)
    }
}

impl Fault {
    /// Whether the fault drops everything in both directions, which is also the default effect.
    pub fn cuts_everything(&self) -> bool {
        self.effect.is_none_or(|effect| effect == Effect::CUT)
    }

    /// Validates the fault's ID and target, and checks that the target supports the effect.
    fn check(&self) -> Result<(), String> {
        let is_id_character =
            |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        if !(1..=MAX_ID_LEN).contains(&self.id.len()) || !self.id.bytes().all(is_id_character) {
            return Err(format!(
                "{:?} is not the ID of a fault; use at most {MAX_ID_LEN} lower-case letters, digits and \"-\"",
                self.id
            ));
        }

        match &self.target {
            None => Err(
                "the fault has no target; name a cluster, or the leader of the store".to_owned(),
            ),
            Some(Target::StoreLeader(_)) if !self.cuts_everything() => {
                Err("the only fault for the store's leader is a loss of all requests".to_owned())
            }
            Some(Target::Links(_)) if !self.cuts_everything() => {
                Err("the only fault for links is a loss of all packets".to_owned())
            }
            Some(Target::StoreLeader(_) | Target::Links(_)) => Ok(()),
            Some(Target::Remote(remote)) => {
                remote.check()?;
                let effect = self.effect.as_ref().ok_or("the fault has no effect")?;
                let is_for_service = !remote.service.is_empty();
                effect.check(is_for_service)
            }
        }
    }
}

impl Remote {
    fn check(&self) -> Result<(), String> {
        if self.cluster.is_empty() {
            return Err("the target has no cluster".to_owned());
        }
        if !self.node.is_empty() && !self.service.is_empty() {
            return Err("the target has a node and a service; name one of them".to_owned());
        }
        Ok(())
    }
}

impl Effect {
    /// The loss of all packets in both directions.
    pub const CUT: Self = Self {
        direction: Direction::Both as i32,
        loss: ALL,
        delay_millis: 0,
        refuse: false,
        withdraw: false,
    };

    /// Checks that the values are in range and that at least one effect is set. Only a fault that
    /// targets a service can refuse connections or withdraw backends, and withdrawing cannot be
    /// combined with another effect.
    fn check(&self, is_for_service: bool) -> Result<(), String> {
        let Self {
            direction,
            loss,
            delay_millis: delay,
            refuse,
            withdraw,
        } = *self;

        if Direction::try_from(direction).is_err() {
            return Err(format!(
                "{direction} is not a direction; use BOTH, TO or FROM"
            ));
        }
        if loss > ALL {
            return Err(format!(
                "the loss is {loss} thousandths; the maximum is {ALL}"
            ));
        }
        if delay > MAX_DELAY_MILLIS {
            return Err(format!(
                "the delay is {delay} ms; the maximum is {MAX_DELAY_MILLIS}"
            ));
        }

        if refuse && !is_for_service {
            return Err(
                "only the backends of a service can refuse connections; name a service".to_owned(),
            );
        }

        let disturbs_traffic = loss > 0 || delay > 0 || refuse;
        if withdraw && (disturbs_traffic || !is_for_service) {
            return Err(
                "only the backends of a service can be withdrawn, without another effect"
                    .to_owned(),
            );
        }
        if !disturbs_traffic && !withdraw {
            return Err(
                "the fault has no effect; set a loss or a delay, or let a service refuse"
                    .to_owned(),
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::StoreLeader;

    fn request(id: &str, remote: Remote, effect: Effect) -> InjectRequest {
        let (target, effect) = (Some(Target::Remote(remote)), Some(effect));
        let fault = Some(Fault {
            id: id.to_owned(),
            target,
            effect,
        });
        InjectRequest {
            fault,
            lease_millis: 5000,
            dry_run: false,
        }
    }

    fn part(node: &str, service: &str) -> Remote {
        Remote {
            cluster: "b".to_owned(),
            node: node.to_owned(),
            service: service.to_owned(),
        }
    }

    #[test]
    fn valid_faults_are_accepted() {
        let loss = Effect {
            loss: ALL,
            ..Effect::default()
        };
        let refuse = Effect {
            refuse: true,
            ..Effect::default()
        };
        for request in [
            request("drill-1", part("", ""), loss),
            request(
                "drill-1",
                part("b1", ""),
                Effect {
                    loss: 1,
                    delay_millis: 10_000,
                    ..loss
                },
            ),
            request("drill-1", part("", "shop/cart"), refuse),
        ] {
            assert_eq!(request.checked().unwrap().id, "drill-1");
        }
        let leader = Some(Target::StoreLeader(StoreLeader {}));
        for effect in [None, Some(loss)] {
            let fault = Some(Fault {
                id: "x".to_owned(),
                target: leader.clone(),
                effect,
            });
            assert!(
                InjectRequest {
                    fault,
                    lease_millis: 0,
                    dry_run: true
                }
                .checked()
                .is_ok()
            );
        }
    }

    #[test]
    fn errors_name_the_wrong_field() {
        let loss = |loss| Effect {
            loss,
            ..Effect::default()
        };
        let whole = || part("", "");
        let lease = |lease_millis| InjectRequest {
            lease_millis,
            ..request("x", whole(), loss(1))
        };
        for (request, expected) in [
            (InjectRequest::default(), "no fault"),
            (request("", whole(), loss(1)), "ID"),
            (request("Drill", whole(), loss(1)), "lower-case"),
            (request(&"x".repeat(64), whole(), loss(1)), "63"),
            (request("x", Remote::default(), loss(1)), "no cluster"),
            (
                request("x", part("b1", "shop/cart"), loss(1)),
                "one of them",
            ),
            (request("x", whole(), loss(1001)), "1001 thousandths"),
            (
                request(
                    "x",
                    whole(),
                    Effect {
                        delay_millis: 10_001,
                        ..loss(0)
                    },
                ),
                "10001 ms",
            ),
            (
                request(
                    "x",
                    whole(),
                    Effect {
                        refuse: true,
                        ..loss(0)
                    },
                ),
                "name a service",
            ),
            (
                request(
                    "x",
                    whole(),
                    Effect {
                        direction: 3,
                        ..loss(1)
                    },
                ),
                "3 is not a direction",
            ),
            (request("x", whole(), loss(0)), "no effect"),
            (lease(0), "0 ms"),
            (lease(60_001), "60001 ms"),
        ] {
            let error = request.checked().unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
