//! Distances, connected components and the spectral gap of an undirected graph.

use crate::simulator::{HopCount, SplitMix};

/// A Lanczos vector shorter than this is only rounding error, which means that all eigenvalues have
/// been found.
const BREAKDOWN: f64 = 1e-10;

pub(super) struct Graph {
    neighbours: Vec<Vec<usize>>,
}

impl Graph {
    pub(super) fn new(nodes: usize, edges: impl IntoIterator<Item = [usize; 2]>) -> Self {
        let mut neighbours = vec![Vec::new(); nodes];
        for [a, b] in edges {
            neighbours[a].push(b);
            neighbours[b].push(a);
        }
        Self { neighbours }
    }

    pub(super) fn degree_max(&self) -> usize {
        self.neighbours.iter().map(Vec::len).max().unwrap_or_default()
    }

    /// Returns how many pairs of nodes are at each distance, the shortest distance first.
    pub(super) fn distance_histogram(&self) -> Vec<HopCount> {
        let nodes = self.neighbours.len();
        let mut ends = vec![0; nodes];
        for start in 0..nodes {
            for (_, hops) in self.search(start, &mut vec![false; nodes]) {
                ends[hops] += 1;
            }
        }

        let counts = ends.into_iter().enumerate().skip(1).filter(|(_, ends)| *ends > 0);
        counts.map(|(hops, ends)| HopCount { hops, pairs: ends / 2 }).collect()
    }

    /// Returns the number of connected components, ignoring the nodes that are marked in `is_done`.
    pub(super) fn component_count(&self, mut is_done: Vec<bool>) -> usize {
        let mut pieces = 0;
        for start in 0..self.neighbours.len() {
            if !is_done[start] {
                self.search(start, &mut is_done);
                pieces += 1;
            }
        }
        pieces
    }

    /// Searches breadth-first from `start`, and marks the nodes that it reaches. Returns each such
    /// node with its distance.
    fn search(&self, start: usize, is_done: &mut [bool]) -> Vec<(usize, usize)> {
        is_done[start] = true;
        let mut reached = vec![(start, 0)];
        let mut next = 0;
        while let Some(&(node, hops)) = reached.get(next) {
            next += 1;
            for &other in &self.neighbours[node] {
                if !is_done[other] {
                    is_done[other] = true;
                    reached.push((other, hops + 1));
                }
            }
        }
        reached
    }

    /// Returns the second-smallest eigenvalue of the normalised Laplacian, or 0 if the graph is not
    /// connected.
    pub(super) fn spectral_gap(&self) -> f64 {
        let nodes = self.neighbours.len();
        if nodes < 2 || self.component_count(vec![false; nodes]) > 1 {
            return 0.0;
        }
        smallest_eigenvalue(&self.lanczos())
    }

    /// Returns a tridiagonal matrix with the extreme eigenvalues of the normalised Laplacian,
    /// except for the eigenvalue 0. Each row is given as its diagonal entry and the entry to the
    /// left of that.
    ///
    /// The vectors are not kept orthogonal to each other. That repeats eigenvalues and delays their
    /// convergence, which twice as many steps make up for, but it does not change their values
    /// (Paige, 1980).
    fn lanczos(&self) -> Vec<(f64, f64)> {
        let nodes = self.neighbours.len();
        let roots: Vec<f64> = self.neighbours.iter().map(|all| float(all.len()).sqrt()).collect();
        let mut trivial = roots.clone();
        normalise(&mut trivial);

        let mut random = SplitMix(0);
        let mut next: Vec<f64> = (0..nodes).map(|_| random.fraction() - 0.5).collect();

        let mut rows = Vec::new();
        let mut previous = vec![0.0; nodes];
        while rows.len() < 2 * nodes {
            orthogonalise(&mut next, &trivial);
            let length = normalise(&mut next);
            if length < BREAKDOWN {
                break;
            }

            let left = if rows.is_empty() { 0.0 } else { length };
            let current = next.clone();
            let scaled: Vec<f64> =
                current.iter().zip(&roots).map(|(entry, root)| entry / root).collect();
            for (node, entry) in next.iter_mut().enumerate() {
                let around: f64 = self.neighbours[node].iter().map(|other| scaled[*other]).sum();
                *entry -= around / roots[node] + left * previous[node];
            }

            rows.push((orthogonalise(&mut next, &current), left));
            previous = current;
        }
        rows
    }
}

/// Finds the smallest eigenvalue of a tridiagonal matrix by bisection. By Sturm's rule, all
/// eigenvalues are above x if and only if all pivots of the matrix minus x are positive. The
/// eigenvalues of a normalised Laplacian are between 0 and 2.
fn smallest_eigenvalue(rows: &[(f64, f64)]) -> f64 {
    let mut low = 0.0;
    let mut high = 2.0;
    for _ in 0..f64::MANTISSA_DIGITS {
        let middle = f64::midpoint(low, high);
        let mut pivot = 1.0;
        let is_below_all = rows.iter().all(|(diagonal, left)| {
            pivot = diagonal - middle - left * left / pivot;
            pivot > 0.0
        });
        if is_below_all { low = middle } else { high = middle }
    }
    high
}

/// Scales `vector` to length 1, and returns its previous length.
fn normalise(vector: &mut [f64]) -> f64 {
    let length = dot(vector, vector).sqrt();
    for entry in vector {
        *entry /= length;
    }
    length
}

/// Makes `vector` orthogonal to `unit`, and returns the length of the component that was removed.
fn orthogonalise(vector: &mut [f64], unit: &[f64]) -> f64 {
    let part = dot(vector, unit);
    for (entry, other) in vector.iter_mut().zip(unit) {
        *entry -= part * other;
    }
    part
}

fn dot(one: &[f64], other: &[f64]) -> f64 {
    one.iter().zip(other).map(|(a, b)| a * b).sum()
}

#[allow(clippy::cast_precision_loss)] // Counts are far below 2^53.
pub(super) fn float(count: usize) -> f64 {
    count as f64
}
