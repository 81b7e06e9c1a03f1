//! What a client of a service sees, by the rules of Kubernetes for the conditions of endpoints.

use super::client::Kind;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Backend {
    /// The pod that calls the service.
    Client,
    NearPod,
    FarPod,
    /// In the host network of the client's node.
    NearNode,
    FarNode,
    /// A host outside of the cluster.
    Outside,
}

pub(super) const BACKENDS: [Backend; 6] = [
    Backend::Client,
    Backend::NearPod,
    Backend::FarPod,
    Backend::NearNode,
    Backend::FarNode,
    Backend::Outside,
];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Condition {
    #[default]
    Absent,
    Ready,
    NotReady,
    /// Still serves.
    Terminating,
    /// Terminates, and no longer serves.
    Ending,
}

impl Condition {
    const ALL: [Self; 5] = [
        Self::Absent,
        Self::Ready,
        Self::NotReady,
        Self::Terminating,
        Self::Ending,
    ];

    /// `ready`, `serving` and `terminating` of the endpoint.
    pub(super) const fn flags(self) -> Option<(bool, bool, bool)> {
        match self {
            Self::Absent => None,
            Self::Ready => Some((true, true, false)),
            Self::NotReady => Some((false, false, false)),
            Self::Terminating => Some((false, true, true)),
            Self::Ending => Some((false, false, true)),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Set(Backend, Condition),
    SetAll(Condition),
    RestartAgent,
    RestartApiserver,
    /// Of the far node.
    Drain,
    Undrain,
}

#[derive(Default)]
pub(super) struct State {
    conditions: [Condition; BACKENDS.len()],
    is_drained: bool,
}

impl State {
    pub(super) fn apply(&mut self, step: Step) {
        match step {
            Step::Set(backend, condition) => self.conditions[backend as usize] = condition,
            Step::SetAll(condition) => self.conditions.fill(condition),
            Step::Drain | Step::Undrain => self.is_drained = step == Step::Drain,
            Step::RestartAgent | Step::RestartApiserver => {}
        }
    }

    pub(super) fn backends(&self) -> impl Iterator<Item = (Backend, Condition)> {
        BACKENDS.into_iter().zip(self.conditions)
    }

    /// The backends for new sessions: the ready ones, or else those that terminate and still serve.
    pub(super) fn accepting(&self) -> Vec<Backend> {
        let is_drained =
            |backend| self.is_drained && matches!(backend, Backend::FarPod | Backend::FarNode);
        let with = |wanted| {
            let found = self
                .backends()
                .filter(|(backend, condition)| *condition == wanted && !is_drained(*backend));
            found.map(|(backend, _)| backend).collect::<Vec<_>>()
        };
        Some(with(Condition::Ready))
            .filter(|ready| !ready.is_empty())
            .unwrap_or_else(|| with(Condition::Terminating))
    }

    /// The backends that may answer a session which `before` has answered last.
    pub(super) fn after_a_change(
        &self,
        kind: Kind,
        before: Option<Backend>,
        is_kube_proxy: bool,
    ) -> Vec<Backend> {
        let accepting = self.accepting();
        let stays = |backend: &Backend| {
            // kube-proxy 1.36 leaves UDP with a backend while that serves, and while no other one does.
            let is_left = is_kube_proxy
                && (self.conditions[*backend as usize] == Condition::Terminating
                    || accepting.is_empty());
            kind == Kind::Tcp || accepting.contains(backend) || is_left
        };
        before
            .filter(stays)
            .map_or_else(|| accepting.clone(), |backend| vec![backend])
    }
}

/// Returns a fixed start, and `count` random changes. Restarts and drains are only for Landbridge.
pub(super) fn generate(count: usize, is_landbridge: bool) -> Vec<Step> {
    let seed = std::env::var("LANDBRIDGE_FUZZ_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut random = fastrand::Rng::with_seed(seed);
    let mut steps = vec![
        Step::SetAll(Condition::Absent),
        Step::Set(Backend::Outside, Condition::Ready),
        Step::SetAll(Condition::Ready),
        Step::Set(Backend::Outside, Condition::NotReady),
        Step::Set(Backend::FarPod, Condition::Terminating),
        Step::SetAll(Condition::Terminating),
        Step::SetAll(Condition::Ending),
        Step::SetAll(Condition::Ready),
    ];
    for number in 0..count {
        let condition = if random.u8(..4) == 0 {
            Condition::Ready
        } else {
            random.choice(Condition::ALL).unwrap()
        };
        let backend = random.choice(BACKENDS).unwrap();
        steps.push(if random.u8(..8) == 0 {
            Step::SetAll(condition)
        } else {
            Step::Set(backend, condition)
        });
        match number % 12 {
            // A drain of the last backends would be refused.
            0 => steps.extend([
                Step::Set(Backend::NearPod, Condition::Ready),
                Step::Drain,
                Step::Undrain,
            ]),
            4 => steps.push(Step::RestartAgent),
            8 => steps.push(Step::RestartApiserver),
            _ => {}
        }
    }
    steps.retain(|step| is_landbridge || matches!(step, Step::Set(..) | Step::SetAll(_)));
    steps
}
