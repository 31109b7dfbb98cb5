"""Checks what applications observe against a reference model that follows the committed log.

`oracle` feeds the model and dispatches each response to the checks in the other modules.
"""
