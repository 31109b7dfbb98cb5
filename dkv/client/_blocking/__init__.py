"""What the synchronous client needs to share the code of the asynchronous one.

methods              the request methods, generated from `_async_methods.py`
shared_engine        drives the engine from the calling threads
wrappers             watches and leases
background_thread    the event loop on which those run
"""
