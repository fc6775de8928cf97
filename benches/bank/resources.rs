//! Memory and descriptors of the oldest client, and the size of the log.

use std::fs;

use crate::audit::Findings;
use crate::faults::System;
use crate::{EngineName, Result};

/// Age from which a client must have stopped growing.
const WARM_S: u64 = 300;

#[derive(Debug)]
pub(crate) struct Sample {
    second: u64,
    process: u32,
    memory_kib: u64,
    descriptors: u64,
    log_kib: u64,
}

impl Sample {
    pub(crate) fn take(system: &System, second: u64) -> Result<Self> {
        let process = system.fleet.process(0);
        let status = fs::read_to_string(format!("/proc/{process}/status"))?;
        let memory = status
            .split_whitespace()
            .skip_while(|word| *word != "RssAnon:")
            .nth(1);
        Ok(Self {
            second,
            process,
            memory_kib: memory.ok_or("the kernel reports no RssAnon")?.parse()?,
            descriptors: fs::read_dir(format!("/proc/{process}/fd"))?.count() as u64,
            log_kib: system.log_bytes()? / 1024,
        })
    }
}

/// Prints the peaks of each tenth of the run, and checks that they level off.
pub(crate) fn check(samples: &[Sample], engine: EngineName, findings: &mut Findings) {
    let Some(last) = samples.last() else { return };
    println!("\nuntil second  memory KiB  descriptors  log KiB");
    for part in samples.chunks(samples.len().div_ceil(10)) {
        let ([memory, descriptors, log], second) = (peaks(part), part[part.len() - 1].second);
        println!("{second:12}{memory:12}{descriptors:13}{log:9}");
    }
    let max_log_mib = if engine == EngineName::Sqlite {
        64
    } else {
        160
    };
    let [.., log] = peaks(samples);
    findings.require(log <= max_log_mib * 1024, "the log grew", log);
    let born = samples
        .iter()
        .rposition(|sample| sample.process != last.process);
    let life = &samples[born.map_or(0, |at| at + 1)..];
    println!("the oldest client ran since second {}", life[0].second);
    if last.second - life[0].second >= WARM_S {
        let (early, late) = life.split_at(life.len() / 2);
        let (early, late) = (peaks(early), peaks(late));
        findings.require(
            late[0] <= early[0] * 5 / 4,
            "memory grew",
            (early[0], late[0]),
        );
        findings.require(
            late[1] <= early[1] + 8,
            "descriptors grew",
            (early[1], late[1]),
        );
    }
}

fn peaks(samples: &[Sample]) -> [u64; 3] {
    samples
        .iter()
        .fold([0; 3], |[memory, descriptors, log], sample| {
            [
                memory.max(sample.memory_kib),
                descriptors.max(sample.descriptors),
                log.max(sample.log_kib),
            ]
        })
}
