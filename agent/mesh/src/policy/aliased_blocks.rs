//! Keeps the meaning of wide CIDRs in policies when pods of peers appear at aliases.
//!
//! An author who allows `0.0.0.0/0` except the private ranges means the internet. Aliases come from
//! a range that the author has never thought of, so that rule would let in the pods of a peer.
//!
//! | the CIDR of a rule | selects an alias |
//! |---|---|
//! | is inside the alias | Yes: the author has asked for it. |
//! | is wider than the alias | Only if it also selects the real address. A deny rule that is not about the real CIDR always does. |
//! | is wider than the real CIDR | Only in a deny rule. |
//! | is the real CIDR, or inside it | No: in this cluster, these addresses are not the peer's. |

use landbridge_kvstore_schema::{Alias, IpPrefix, Policy, PolicyPeer, TierAction};

/// Returns `policy` with CIDRs that follow the table above, or `None` if it needs no change.
pub(super) fn with_aliases(policy: &Policy, aliases: &[Alias]) -> Option<Policy> {
    if aliases.is_empty() {
        return None;
    }

    let mut adapted = policy.clone();
    for rule in adapted
        .ingress
        .iter_mut()
        .chain(&mut adapted.egress)
        .flatten()
    {
        // A `Pass` rule lets traffic skip later deny rules, so it must not be widened.
        let denies = rule.deny
            && rule
                .tiered
                .is_none_or(|tiered| tiered.action == TierAction::Deny);
        let Some(peers) = &mut rule.peers else {
            continue;
        };

        let mut denied_aliases = Vec::new();
        for peer in peers.iter_mut() {
            // Other CIDRs select only addresses outside the mesh.
            let PolicyPeer::Addresses {
                range,
                except,
                mesh: true,
            } = peer
            else {
                continue;
            };

            let mut new_exceptions = Vec::new();
            for alias in aliases {
                if is_wider(*range, alias.local()) {
                    // A deny rule for the pool of aliases means the aliases.
                    if denies && !range.covers(&alias.real()) {
                        continue;
                    }
                    new_exceptions.extend(unselected_parts(*range, except, alias));
                } else if denies && is_wider(*range, alias.real()) {
                    denied_aliases.push(PolicyPeer::Addresses {
                        range: alias.local(),
                        except: unselected_parts(*range, except, alias),
                        mesh: true,
                    });
                }
            }
            except.extend(new_exceptions);
        }
        peers.extend(denied_aliases);
    }

    (adapted != *policy).then_some(adapted)
}

/// Returns the parts of `alias` whose real addresses are not in `range`, or are in `except`.
fn unselected_parts(range: IpPrefix, except: &[IpPrefix], alias: &Alias) -> Vec<IpPrefix> {
    let real = alias.real();
    let covers_real = |cidr: &IpPrefix| cidr.covers(&real);
    if !covers_real(&range) || except.iter().any(covers_real) {
        return vec![alias.local()];
    }

    except
        .iter()
        .filter_map(|exception| alias.to_local(*exception))
        .collect()
}

/// Whether `outer` contains `inner` and further addresses.
fn is_wider(outer: IpPrefix, inner: IpPrefix) -> bool {
    outer != inner && outer.covers(&inner)
}

#[cfg(test)]
mod tests {
    use landbridge_kvstore_schema::{PolicyRule, Tier, TieredRule};

    use super::*;

    const ALLOW: bool = false;
    const DENY: bool = true;

    /// Whether a rule selects the pods 10.244.1.3 and 10.244.2.3 of a peer at their aliases.
    fn selects(deny: bool, range: &str, except: &[&str]) -> [bool; 2] {
        let cidr = |text: &str| text.parse::<IpPrefix>().unwrap();
        let alias = Alias::new(cidr("10.244.0.0/16"), cidr("244.7.0.0/16")).unwrap();
        let rule = PolicyRule {
            deny,
            peers: Some(vec![PolicyPeer::Addresses {
                range: cidr(range),
                except: except.iter().copied().map(cidr).collect(),
                mesh: true,
            }]),
            ..PolicyRule::default()
        };
        let policy = Policy {
            ingress: Some(vec![rule]),
            ..Policy::default()
        };

        let policy = with_aliases(&policy, &[alias]).unwrap_or(policy);
        let peers = policy.ingress.unwrap().remove(0).peers.unwrap();

        [[244, 7, 1, 3], [244, 7, 2, 3]].map(|address| {
            peers.iter().any(|peer| {
                let PolicyPeer::Addresses { range, except, .. } = peer else {
                    return false;
                };
                let contains = |cidr: &IpPrefix| cidr.contains(address.into());
                contains(range) && !except.iter().any(contains)
            })
        })
    }

    #[test]
    fn a_pass_rule_is_not_widened_to_aliases() {
        let cidr = |text: &str| text.parse::<IpPrefix>().unwrap();
        let alias = Alias::new(cidr("10.244.0.0/16"), cidr("244.7.0.0/16")).unwrap();

        for (action, is_widened) in [(TierAction::Deny, true), (TierAction::Pass, false)] {
            let rule = PolicyRule {
                deny: true,
                tiered: Some(TieredRule {
                    tier: Tier::Admin,
                    priority: 1,
                    number: 1,
                    action,
                }),
                peers: Some(vec![PolicyPeer::Addresses {
                    range: cidr("10.0.0.0/8"),
                    except: Vec::new(),
                    mesh: true,
                }]),
                ..PolicyRule::default()
            };
            let policy = Policy {
                egress: Some(vec![rule]),
                ..Policy::default()
            };
            assert_eq!(
                with_aliases(&policy, &[alias]).is_some(),
                is_widened,
                "{action:?}"
            );
        }
    }

    #[test]
    fn a_cidr_selects_an_alias_only_if_its_author_meant_that() {
        let cases: [(bool, &str, &[&str], [bool; 2]); 15] = [
            (ALLOW, "0.0.0.0/0", &[], [true, true]),
            (ALLOW, "0.0.0.0/0", &["10.0.0.0/8"], [false, false]),
            (ALLOW, "0.0.0.0/0", &["10.244.1.0/24"], [false, true]),
            (ALLOW, "0.0.0.0/0", &["244.7.2.0/24"], [true, false]),
            (ALLOW, "128.0.0.0/1", &[], [false, false]),
            (ALLOW, "244.7.0.0/16", &[], [true, true]),
            (ALLOW, "244.7.1.0/24", &[], [true, false]),
            (ALLOW, "10.0.0.0/8", &[], [false, false]),
            (ALLOW, "10.244.0.0/16", &[], [false, false]),
            (DENY, "0.0.0.0/0", &["10.0.0.0/8"], [false, false]),
            (DENY, "10.0.0.0/8", &[], [true, true]),
            (DENY, "10.0.0.0/8", &["10.244.1.0/24"], [false, true]),
            (DENY, "244.0.0.0/6", &[], [true, true]),
            (DENY, "244.0.0.0/6", &["244.7.1.0/24"], [false, true]),
            (DENY, "10.244.0.0/16", &[], [false, false]),
        ];

        for (deny, range, except, expected) in cases {
            assert_eq!(
                selects(deny, range, except),
                expected,
                "deny: {deny}, {range} except {except:?}"
            );
        }
    }
}
