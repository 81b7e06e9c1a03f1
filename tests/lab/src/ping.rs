//! Runs the ping of iputils on a host.

use std::net::IpAddr;
use std::time::Duration;

use crate::error::LabError;
use crate::host::Host;

/// How long ping waits for the last reply, in seconds.
const LAST_REPLY_SECONDS: &str = "2";

/// The statistics of a run of ping.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PingSummary {
    pub sent: u64,
    /// The number of requests with a reply.
    pub received: u64,
    /// The number of duplicate replies. That of the last request may be missing, because ping ends after the
    /// first reply.
    pub duplicates: u64,
    /// The shortest round-trip time. `None` without any reply.
    pub shortest: Option<Duration>,
}

impl Host {
    /// Sends `count` echo requests to `target`, one every `interval`, and waits up to 2 s for the last reply.
    ///
    /// # Errors
    /// [`LabError::Io`] if ping cannot be run, [`LabError::Ping`] if it sends nothing.
    pub fn ping(
        &self,
        target: IpAddr,
        count: u32,
        interval: Duration,
    ) -> Result<PingSummary, LabError> {
        let interval = format!("{:.3}", interval.as_secs_f64());
        let (count, target) = (count.to_string(), target.to_string());
        let args = [
            "-n",
            "-q",
            "-W",
            LAST_REPLY_SECONDS,
            "-c",
            &count,
            "-i",
            &interval,
            &target,
        ];
        let output = self.run("ping", args)?;
        parse(&String::from_utf8_lossy(&output.stdout)).ok_or_else(|| LabError::Ping {
            host: self.name().to_owned(),
            output: String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        })
    }

    /// Returns whether one of three echo requests has a reply. Neighbour discovery may delay the first one.
    ///
    /// # Errors
    /// As [`Self::ping`].
    pub fn reaches(&self, target: IpAddr) -> Result<bool, LabError> {
        Ok(self.ping(target, 3, Duration::from_millis(200))?.received > 0)
    }
}

fn parse(text: &str) -> Option<PingSummary> {
    let counts = text
        .lines()
        .find(|line| line.contains("packets transmitted"))?;
    let count = |what: &str| -> Option<u64> {
        let field = counts.split(", ").find(|field| field.contains(what))?;
        field
            .trim_start_matches('+')
            .split(' ')
            .next()?
            .parse()
            .ok()
    };
    let times = text
        .lines()
        .find_map(|line| line.strip_prefix("rtt min/avg/max/mdev = "));
    let shortest = times.and_then(|times| times.split('/').next()?.parse::<f64>().ok());
    Some(PingSummary {
        sent: count("transmitted")?,
        received: count("received")?,
        duplicates: count("duplicates").unwrap_or(0),
        shortest: shortest.map(|milliseconds| Duration::from_secs_f64(milliseconds / 1_000.0)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statistics_are_parsed() {
        let text = "PING 10.2.1.10 (10.2.1.10) 56(84) bytes of data.\n\n--- 10.2.1.10 ping statistics ---\n\
            20 packets transmitted, 18 received, +17 duplicates, 10% packet loss, time 190ms\n\
            rtt min/avg/max/mdev = 50.073/50.080/50.093/0.008 ms\n";
        let shortest = Some(Duration::from_micros(50_073));
        assert_eq!(
            parse(text),
            Some(PingSummary {
                sent: 20,
                received: 18,
                duplicates: 17,
                shortest
            })
        );
    }

    #[test]
    fn without_replies_there_is_no_round_trip_time() {
        let text = "\n--- 10.2.1.10 ping statistics ---\n3 packets transmitted, 0 received, 100% packet loss, time 2ms\n\n";
        assert_eq!(
            parse(text),
            Some(PingSummary {
                sent: 3,
                received: 0,
                duplicates: 0,
                shortest: None
            })
        );
        assert_eq!(parse(""), None);
    }
}
