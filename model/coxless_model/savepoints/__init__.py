"""The models of the second way to train, savepoints. The protocol's model needs none of them.

machine/    one machine's ranks and launcher, for `coxless check savepoints`. Start here
mirrors/    several machines, for `coxless check mirrors`
narration/  their steps in words
testing/    `JobModel`, `JobScenario` and `job_scenarios`, for a user's tests
"""
