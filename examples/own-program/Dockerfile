FROM python:3-alpine
COPY store.py /store.py
CMD ["python3", "/store.py"]
