//! The programs and their generator.

use fastrand::Rng;

/// How deep nested transactions and savepoints go.
const MAX_DEPTH: u32 = 3;

#[derive(Debug)]
pub(super) struct Program {
    pub(super) body: Block,
    pub(super) end: End,
}

#[derive(Debug)]
pub(super) struct Block {
    /// Whether the block goes on after a step fails. Otherwise it returns the error, like `?`.
    pub(super) ignores_errors: bool,
    pub(super) steps: Vec<Step>,
}

#[derive(Debug)]
pub(super) enum Step {
    /// Inserts a business row.
    Write,
    /// Sends a job, through `join_tx` if only the connection is at hand.
    Send,
    /// Violates a unique constraint.
    Fail,
    /// Calls `Tx::connection` once for the whole block, so the engine can't intervene between steps.
    Hold(Block),
    /// A nested sqlx transaction, whose commit or rollback may be cancelled. It is dropped if the
    /// block returns an error.
    Nested(Block, End, Option<Cancel>),
    /// `Tx::savepoint`, whose body fails if the block does.
    Savepoint(Block),
    /// `Tx::savepoint`, whose body always ends with an error.
    FailingSavepoint(Block),
    Cancelled(Cancel, Box<Step>),
    /// Repeats a step and ignores its errors.
    Repeat(u32, Box<Step>),
}

#[derive(Debug, Clone, Copy)]
pub(super) enum End {
    Commit,
    Rollback,
    Drop,
}

/// When a future is dropped, unless it has completed by then.
#[derive(Debug, Clone, Copy)]
pub(super) enum Cancel {
    AfterPolls(u32),
    /// After this many polls and the next wake, so its response has arrived but wasn't read.
    AfterWake(u32),
    /// While it is queued behind an abandoned statement that is still running.
    Queued,
}

/// Where a step runs, which limits what it can be.
#[derive(Clone, Copy)]
struct Place {
    depth: u32,
    has_tx: bool,
    may_cancel: bool,
}

struct Generator {
    rng: Rng,
    /// Percentages that differ between programs. Most faults doom the transaction, so programs with
    /// few or none are needed to test commits.
    failures: u32,
    cancellations: u32,
}

impl Program {
    pub(super) fn generate(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let mut generator = Generator {
            failures: [0, 10, 25][rng.usize(..3)],
            cancellations: [0, 10, 25][rng.usize(..3)],
            rng,
        };
        let place = Place {
            depth: 0,
            has_tx: true,
            may_cancel: true,
        };
        let mut body = generator.block(place, 7);
        if generator.chance(8) {
            let at = generator.rng.usize(..=body.steps.len());
            let mut step = generator.failing_begins(place);
            if generator.chance(30) {
                step = Step::Savepoint(Block {
                    ignores_errors: true,
                    steps: vec![step],
                });
            }
            body.steps.insert(at, step);
        }
        let end = generator.end(90);
        Self { body, end }
    }
}

impl Generator {
    fn chance(&mut self, percent: u32) -> bool {
        self.rng.u32(..100) < percent
    }

    fn block(&mut self, place: Place, max_steps: usize) -> Block {
        let count = self.rng.usize(1..=max_steps);
        Block {
            ignores_errors: self.chance(if place.depth == 0 { 85 } else { 50 }),
            steps: (0..count).map(|_| self.step(place)).collect(),
        }
    }

    fn step(&mut self, place: Place) -> Step {
        let on_connection = Place {
            has_tx: false,
            ..place
        };
        if place.has_tx && self.chance(20) {
            return Step::Hold(self.block(on_connection, 7));
        }
        let Some(cancel) = self.cancel(place) else {
            return self.operation(place);
        };
        // Cancellations don't nest, because the outer one could leave the blocker's lock held.
        let inner = Place {
            may_cancel: false,
            ..place
        };
        match self.operation(inner) {
            // `join_tx` requires a rollback after a cancelled operation.
            Step::Send if !place.has_tx => Step::Send,
            step => Step::Cancelled(cancel, Box::new(step)),
        }
    }

    fn operation(&mut self, place: Place) -> Step {
        if self.chance(self.failures) {
            Step::Fail
        } else if place.depth < MAX_DEPTH && self.chance(50 - 10 * place.depth) {
            if place.has_tx && self.chance(50) {
                self.savepoint(place)
            } else {
                self.nested(place)
            }
        } else if self.chance(20) {
            Step::Send
        } else {
            Step::Write
        }
    }

    fn savepoint(&mut self, place: Place) -> Step {
        let depth = place.depth + 1;
        let body = self.block(Place { depth, ..place }, 3);
        if self.chance(35) {
            Step::FailingSavepoint(body)
        } else {
            Step::Savepoint(body)
        }
    }

    fn nested(&mut self, place: Place) -> Step {
        let inner = Place {
            depth: place.depth + 1,
            has_tx: false,
            ..place
        };
        Step::Nested(self.block(inner, 3), self.end(65), self.cancel(place))
    }

    /// A loop on one connection. Each `begin` that fails or is cancelled lowers sqlx's count, so a
    /// long loop exhausts any fixed number of spare levels.
    fn failing_begins(&mut self, place: Place) -> Step {
        let times = if self.chance(25) {
            self.rng.u32(200..400)
        } else {
            self.rng.u32(1..10)
        };
        let write = || {
            let body = Block {
                ignores_errors: false,
                steps: vec![Step::Write],
            };
            Step::Nested(body, End::Commit, None)
        };
        let cancelled_begin = || Step::Cancelled(Cancel::AfterPolls(1), Box::new(write()));
        let mut steps = Vec::new();
        if self.chance(50) {
            // After the cancelled `begin`, this commit releases a savepoint that isn't its own.
            let body = Block {
                ignores_errors: true,
                steps: vec![cancelled_begin()],
            };
            let nested = Step::Nested(body, End::Commit, None);
            steps.push(Step::Repeat(self.rng.u32(1..4), Box::new(nested)));
        }
        if self.chance(70) {
            steps.extend([Step::Fail, Step::Repeat(times, Box::new(write()))]);
        } else {
            steps.push(Step::Repeat(times, Box::new(cancelled_begin())));
        }
        // The first writes may only read the errors that the loop has left behind.
        steps.push(Step::Repeat(times + 5, Box::new(Step::Write)));
        steps.push(self.nested(place));
        Step::Hold(Block {
            ignores_errors: true,
            steps,
        })
    }

    fn end(&mut self, commits: u32) -> End {
        if self.chance(commits) {
            End::Commit
        } else if self.rng.bool() {
            End::Rollback
        } else {
            End::Drop
        }
    }

    fn cancel(&mut self, place: Place) -> Option<Cancel> {
        if !place.may_cancel || !self.chance(self.cancellations) {
            return None;
        }
        Some(match self.rng.u32(..10) {
            0 => Cancel::AfterPolls(0),
            1..=3 => Cancel::AfterPolls(1),
            4..=5 => Cancel::AfterPolls(self.rng.u32(2..7)),
            6..=7 => Cancel::AfterWake(self.rng.u32(1..5)),
            _ => Cancel::Queued,
        })
    }
}
