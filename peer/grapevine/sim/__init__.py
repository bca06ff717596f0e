"""A discrete-event simulator: trains up to thousands of peers in one process, with real gradients and virtual time.

The simulated peers use the same code as real ones for the algorithm, the end of a round, the control messages and the deadlines. This
package replaces the clock, the devices and the network by models. docs/guides/comparing.md lists what these models leave out.
"""
